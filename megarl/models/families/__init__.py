"""One `Architecture` per model family. The Megatron side is in learner/families."""
