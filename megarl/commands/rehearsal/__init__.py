"""megarl rehearse: two steps of a config at its worst case, with each phase measured."""
