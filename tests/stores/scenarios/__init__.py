"""The conformance suite, which tests each guarantee that a store must provide.

A store's test file needs only a few lines::

    from tests.stores.scenarios import conformance
    from taskmq._stores.registry import open_store

    globals().update(conformance(lambda clock, place: open_store(f"sqlite:///{place}/q.db", clock=clock)))

The *factory* opens a store that reads the time from ``clock``. ``place`` is a new, empty directory with a unique name,
which a networked store can use as a prefix, schema or namespace: ``open_store("redis://127.0.0.1",
namespace=place.name, clock=clock)``. When called again with the same directory, possibly from another thread or a
forked process, the factory must open a second store on the same data. The suite does this only if the store is
shared or durable. All stored data is flushed at the end of each test.

The suite selects scenarios by the store's facts, never by its ``name``. ``tests/stores/limitations/`` lists the further
scenarios that RabbitMQ, a server and a cluster cannot pass, each with the reason.
"""

from tests.stores.scenarios.kit import Factory, Kit
from tests.stores.scenarios.suite import FAMILIES, Scenario, conformance, run, scenarios

__all__ = ["FAMILIES", "Factory", "Kit", "Scenario", "conformance", "run", "scenarios"]
