"""Old names of renamed properties. paths.py says which class has each one. Imports no torch."""

from operator import attrgetter

own_tokens = property(attrgetter("sampled_tokens"))
samples_on = property(attrgetter("samples_adaptively"))
teaches = property(attrgetter("has_advantage"))
truncates_alone = property(attrgetter("truncates_without_mask"))
