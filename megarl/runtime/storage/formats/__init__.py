"""The formats of stored folders, and their migration: a module for each kind of stored data.

1  release a33da4c
2  release 3eeac77: the recipe has `rejection`, and cispo a lower bound; samples have `reward` and `weight_versions`
3  release f13e57b: config.yaml states `format_version`
4  release 46ba7b60: a reward model gives raw scores, unless reward.judge.probabilities is set
5  releases 7fd5525d to 970f1acd
6  release eabfa9ae: inputs.json states its format and releases, and has fingerprints of the data's source files; an
   evaluation stores its samples as a run does, one on each line, and a sample without a score has a null reward
7  config.yaml has the provenance of its settings; a mirror has an index of its records; tracker_ids.json;
   run.job

A reader passes what it has read through a `migrate_` function, and then sees today's shape. What an earlier release
never recorded stays absent, as an optional value or a missing file may be today.

The `migrate_` functions change no stored folder, so reports, exports and conversions only read. A folder that is
continued by another release gets `upgrade_run` or `upgrade_evaluation` once, under its lock. It keeps its state and its
settings, but no old behaviour.
"""

FORMAT_VERSION = 7
KEY = "format_version"  # in config.yaml and in inputs.json
