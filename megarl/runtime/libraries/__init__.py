"""The libraries beneath megarl: their supported releases, known defects and patches."""
