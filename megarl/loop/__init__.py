"""What the training loops of `train` and `sft` share."""
