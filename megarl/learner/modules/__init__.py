"""The layers that megarl adds to Megatron's or puts in their place."""
