"""megarl init --from: translate the settings of a verl or TRL job into a commented config."""
