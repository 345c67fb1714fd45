"""One module or package per command other than train, sft, dpo and eval."""
