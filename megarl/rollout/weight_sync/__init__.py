"""Weight sync from the learner to the engines: carries out a plan of `megarl.resharding`.

`coordinator` runs a sync on all ranks, among the processes of a `topology`.
`sender` and `receiver` move the slices, through an `inbox` or a `group`.
`tracing` and `vllm_model` find where a slice belongs in a vLLM worker, and `vllm_worker` is the entry point there.
"""
