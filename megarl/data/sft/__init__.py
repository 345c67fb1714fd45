"""Demonstrations: from rows to the tokens and loss masks that sft trains on."""
