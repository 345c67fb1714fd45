"""What the training loops of `train`, `sft` and `dpo` share."""
