"""The table of samples that runs and evaluations store: its columns, its reader and its export."""

KINDS = ("train", "greedy", "added", "eval")
