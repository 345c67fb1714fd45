"""Folders on shared storage: their formats, their lease, safe writes and I/O errors."""
