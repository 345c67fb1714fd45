"""Worker processes on this node or another: how they are spawned, and how rank 0 talks to them."""
