"""Multi-turn rollout: episodes in users' environments, their chat histories and tool calls."""
