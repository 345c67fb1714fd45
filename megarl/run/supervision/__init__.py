"""What supervisor.py needs to restart a job's ranks: membership, health checks and torchrun's agent."""
