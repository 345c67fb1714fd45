"""vLLM engines in their own processes, and the pool that schedules them."""
