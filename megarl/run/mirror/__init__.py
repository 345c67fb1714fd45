"""run.mirror: a copy of a run's folder in object storage, from which the run continues on another machine."""
