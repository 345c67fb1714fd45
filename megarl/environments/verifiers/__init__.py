"""The adapter for environments of the `verifiers` library. Only `environment.python` imports that library."""
