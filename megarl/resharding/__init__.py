"""Weight resharding as arithmetic: who holds which slices, who sends them to whom, and their checksums."""
