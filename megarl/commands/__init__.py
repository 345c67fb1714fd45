"""One module per command other than train, sft and eval."""
