"""Old names of renamed properties and methods. paths.py says which class has each one. Imports no torch."""

from operator import attrgetter

own_tokens = property(attrgetter("sampled_tokens"))
samples_on = property(attrgetter("samples_adaptively"))
teaches = property(attrgetter("has_advantage"))
truncates_alone = property(attrgetter("truncates_without_mask"))
excess = property(attrgetter("min_max_scale"))
go_on = property(attrgetter("prefetch"))
has_news = property(attrgetter("has_result_or_restart"))
renew_reference = property(attrgetter("update_reference"))
