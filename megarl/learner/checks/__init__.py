"""Checks that kernels, gradients and engines compute what they should."""
