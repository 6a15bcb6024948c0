"""Run the conformance suite on Redis with lua=off. ``make test`` runs every third family."""

from taskmq.testing.conformance import FAMILIES, conformance
from tests.sizes import size
from tests.stores import STORES

globals().update(conformance(STORES["redis-nolua"], size(FAMILIES[::3], FAMILIES)))
