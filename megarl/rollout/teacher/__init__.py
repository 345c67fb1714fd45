"""Teachers that vLLM serves: their log-probs of the policy's tokens, as the KL's reference."""
