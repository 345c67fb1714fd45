"""megarl prepare-data: turn a source of problems into a training file."""
