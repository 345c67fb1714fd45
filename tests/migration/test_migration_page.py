"""The worked examples of docs/migrating.md give the settings that the page shows."""

import re
import shlex
from pathlib import Path

import pytest

from megarl import cli
from megarl.config import yaml12

PAGE = Path(__file__).parents[2] / "docs/migrating.md"


@pytest.mark.parametrize("title", ["A verl job", "A TRL job"])
def test_an_example_translates_to_what_the_page_shows(title, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    section = PAGE.read_text().partition(f"## {title}\n")[2].partition("\n## ")[0]
    (name, source), (_, command), (_, shown) = re.findall(r"^```\w+ ?(.*)\n((?:.*\n)*?)```$", section, re.M)
    Path(name).write_text(source)
    options = cli._parse(shlex.split(command)[1:])
    options.execute(options)
    written, expected = yaml12.load(Path("mine.yaml").read_text()), yaml12.load(shown)
    assert {part: {key: written[part][key] for key in keys} for part, keys in expected.items()} == expected
