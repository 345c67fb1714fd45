"""Sources whose problems come from code instead of files."""
