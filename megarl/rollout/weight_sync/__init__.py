"""Weight sync from the learner to the engines."""
