"""Which pairs of levels the records of passed cases cover."""

from generated.cases import Case, pairs_of


def trained_in(record):
    """Its pairs, without the factors that following advice has changed. A factor added since then was plain."""
    levels = {} if record["failure"] else Case.parse(record["case"]).levels
    return pairs_of({factor: level for factor, level in levels.items() if factor not in record["changed"]})


def trained(records):
    return set().union(*map(trained_in, records))


def covered(records):
    """The pairs of the cases in which the oracle has left nothing unchecked."""
    return trained(record for record in records if not record["unchecked"])
