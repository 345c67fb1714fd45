"""megarl replay: compute a run's steps since a checkpoint again from its journal, and explain what went wrong."""
