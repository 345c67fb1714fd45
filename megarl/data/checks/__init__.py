"""Checks of the rows and prompts before a run starts."""
