"""The documentation as a site: `make docs` writes it to build/docs."""

project = "megarl"
extensions = ["myst_parser"]
myst_heading_anchors = 3  # what links may lead to
highlight_language = "text"
html_theme = "furo"
html_title = "megarl"
