"""Megatron distributed checkpoints: saving, loading and verifying them."""
