"""Metrics, logs, alarms and traces."""
