"""What megarl tells its user: logs, findings and the terminal, without secrets."""
