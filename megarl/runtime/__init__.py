"""Processes, files, memory and the network of the machine."""
