"""Run the conformance suite through a server, except for its declared limitations."""

from taskmq.client.limitations import LIMITATIONS
from taskmq.testing.conformance import FAMILIES, conformance
from tests.server.suite import SteeredStore, stop_server
from tests.sizes import TEST_ALL

BEHIND = {
    *("fairness", "turns", "partitions", "runs", "gates", "rates", "limits", "partition_limits", "parking", "missed"),
    *("poison", "concurrency", "crowds"),
}
"""Rules that the store behind the server applies in one transaction, as ``test_sqlite.py`` asks it to. They take more
than half of the suite's time. ``make test`` runs every fourth of the other families, and ``make test-all`` runs all."""

families = set(FAMILIES) if TEST_ALL else set(FAMILIES[::4]) - BEHIND
globals().update(conformance(SteeredStore, supports=families, limited=LIMITATIONS))


def teardown_module() -> None:
    stop_server()
