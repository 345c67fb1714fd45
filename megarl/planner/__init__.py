"""Memory and step time of a parallel layout, by calculation."""
