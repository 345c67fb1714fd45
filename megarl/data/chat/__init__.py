"""Chat templates, tokenizers and image processors: how a model's input is written."""
