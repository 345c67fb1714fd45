"""The life of a run: launch, resume and stop."""
