"""Allowances for the GPU memory that follows from no tensor's shape."""

PROCESS_GIB = 0.5  # GPU memory that CUDA takes for each process; a lower bound
SLEEPING_GIB = 1.5  # GPU memory that an engine keeps while the learner works
ENGINE_GIB = 3.0  # of an engine's share, for its activations and CUDA graphs; the rest is weights and KV cache
RESERVE = 0.06  # share of a GPU that allocators lose
SPARE_GIB = 2.0  # left free while engines generate, when the learner's allocator has returned its cache
CACHED_SEQUENCES = 4  # least sequences of full length that an engine's KV cache must hold
