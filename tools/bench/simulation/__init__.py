"""A rollout on a virtual clock: megarl's rounds, router and replicas against models of vLLM's scheduler."""
