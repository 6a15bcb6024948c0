"""A server for the conformance suite, shared by a process's scenarios, with one environment for each test location.

The store behind an environment uses the scenario's clock. Maintenance, which normally runs twice a second, runs only
when a scenario requests it. This server can also empty an environment, which no token can do.
"""

import atexit
import os
import shutil
import tempfile
from collections import OrderedDict
from functools import cache, partial
from pathlib import Path
from typing import cast

from taskmq._protocol.credentials import Credentials
from taskmq._server.database import queues as queue_rows
from taskmq._server.database import tenants
from taskmq._server.permissions import BOOTSTRAP, WORKER, Grant
from taskmq._server.settings import Settings
from taskmq._stores.base import Maintain, Maintained
from taskmq._stores.common.server_store import ServingStore
from taskmq._stores.registry import open_store
from taskmq.client import Client
from taskmq.client.store import ServerStore
from taskmq.testing.clock import FakeClock
from tests.unit.server.kit import LOOPBACK, Running

UNBOUND = 10**9
PLACES = 8
"""Environments whose stores are open at a time: more than a scenario has."""


@cache
def _server() -> Running:
    folder, owner = tempfile.mkdtemp(prefix="taskmq-"), os.getpid()
    server = Running(
        Settings(
            database_url=f"sqlite:///{folder}/server.db?synchronous=off",
            http_addr=f"{LOOPBACK}:0",
            node="suite",
            request_rate=UNBOUND,
            request_burst=UNBOUND,
            empty_claims=UNBOUND,
            empty_answers=0,  # time does not pass there as it does here
            reserve_ms=36_000_000,  # a scenario says how long it holds a task
            max_payload=2**20,
            grace=0.0,
        )
    )
    server.application.node.stores.reap_until = lambda _: None  # a jump of the scenario's clock is not an outage
    sweeping = server.application.node._sweeping
    assert sweeping is not None
    assert server.loop is not None
    server.loop.call_soon_threadsafe(sweeping.cancel)
    atexit.register(lambda: os.getpid() == owner and shutil.rmtree(folder))  # a forked child may run this too
    return server


_places: OrderedDict[Path, tuple[str, str]] = OrderedDict()
"""Token and environment of each."""


def stop_server() -> None:
    """End it, if it runs. A process that is forked while one of its threads is inside SQLite cannot open a file."""
    if _server.cache_info().currsize:
        _server().stop()
    _server.cache_clear()
    _places.clear()


def _enter(clock: FakeClock, folder: Path) -> tuple[str, str]:
    if folder not in _places:
        server = _server()
        with server.database.write() as connection:
            environment = tenants.make_scope(connection, "app", "ns", folder.name).environment_id
            grants = [Grant(scope) for scope in (*BOOTSTRAP, *WORKER)]
            token = tenants.make_token(connection, environment, "test", grants, None).token
        _places[folder] = token, environment
        opened = server.application.node.stores._open
        opened[environment] = cast(
            ServingStore, open_store(server.settings.database_url, namespace=environment, clock=clock)
        )
        while len(_places) > PLACES:
            _, (_, old) = _places.popitem(last=False)
            opened.pop(old).close()
    return _places[folder]


class SteeredStore(ServerStore):
    """The store of a place, with a hand on its server."""

    def __init__(self, clock: FakeClock, folder: Path) -> None:
        token, self._environment = _enter(clock, folder)
        super().__init__(partial(Client, _server().url, Credentials(token=token)))

    @property
    def _behind(self) -> ServingStore:
        return _server().application.node.stores.of(self._environment)

    def maintain(self, params: Maintain) -> Maintained:
        super().maintain(params)
        return self._behind.maintain(params)

    def flush(self) -> None:
        super().maintain(Maintain())  # a closed store does nothing
        node = _server().application.node
        self._behind.flush()
        with node.database.write() as connection:
            for record in queue_rows.of_environment(connection, self._environment):
                queue_rows.delete(connection, record.queue_id)
                node.forget(record)
