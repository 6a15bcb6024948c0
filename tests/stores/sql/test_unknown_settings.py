"""The fast paths of the SQL stores decline a queue with a setting that they do not know."""

import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import asdict
from pathlib import Path
from unittest import mock

import msgspec
import pytest

from taskmq._model.message import Message
from taskmq._model.queue import Limit, QueueConfig
from taskmq._stores.base import Store
from taskmq._stores.common.queue_config import StoredConfig
from taskmq._stores.registry import open_store
from taskmq._stores.sql.operations import claim as claim_operation
from taskmq._stores.sql.operations import enqueue as enqueueing
from taskmq._stores.sql.operations.settle import SettleBatch
from taskmq._stores.sql.queue_config import config_columns
from tests.stores.later_settings import LaterConfig
from tests.stores.sql.fleet_kit import add_live_worker
from tests.stores.sql.helpers import acknowledge, claim, enqueue, enqueue_all, message, work_off
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server

SHAPES: dict[str, Callable[[], list[Message]]] = {
    "single": lambda: [message()],
    "key": lambda: [message(key=uuid.uuid4().hex)],
    "batch": lambda: [message(), message()],
    "customer": lambda: [message(partition="acme")],
    "customers": lambda: [message(partition="acme"), message(partition="bolt")],
    "limit": lambda: [message(limit=Limit("api", 5))],
}


@pytest.fixture(params=["sqlite", "postgresql", "mariadb"])
def store(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Store]:
    url = f"sqlite:///{tmp_path}/q.db"
    if request.param != "sqlite":
        server = mariadb_server() if request.param == "mariadb" else postgres_server()
        url = server.url(server.place(uuid.uuid4().hex))
    with closing(open_store(url)) as store:
        yield add_live_worker(store)


@pytest.mark.parametrize("shape", SHAPES)
def test_enqueue_takes_the_general_path_only_with_the_setting(store: Store, shape: str) -> None:
    has_fast_path = store.name != "sqlite" or shape in ("single", "key")
    enqueue_all(store, *SHAPES[shape]())
    for value in (None, 1):
        store.configure_queues({"q": LaterConfig(new_setting=value)}, overwrite=True)
        messages = SHAPES[shape]()
        with mock.patch.object(enqueueing, "_admit", wraps=enqueueing._admit) as admit:
            enqueue_all(store, *messages)
        assert admit.called == (value is not None or not has_fast_path)
    assert len(work_off(store)) == 3 * len(messages)


@pytest.mark.parametrize("value", [None, 1])
def test_claim_and_settle_take_the_general_path_only_with_the_setting(store: Store, value: int | None) -> None:
    store.configure_queues({"q": LaterConfig(new_setting=value)})
    enqueue(store, 20)
    for _ in range(10):  # the first claims from a new queue take the general path
        acknowledge(store, claim(store, 1))
    with (
        mock.patch.object(claim_operation, "_choose_tasks", wraps=claim_operation._choose_tasks) as choose,
        mock.patch.object(SettleBatch, "succeed", autospec=True, side_effect=SettleBatch.succeed) as succeed,
    ):
        for _ in range(10):
            assert acknowledge(store, claim(store, 1)) == [True]
    expected_count = 0 if value is None and store.name == "postgresql" else 10
    assert (choose.call_count, succeed.call_count) == (expected_count, expected_count)


def test_known_settings_are_stored_without_a_mark() -> None:
    config = QueueConfig(
        weight=2, order="aging", aging_step=5, max_running=1, max_queued=1, rate="1/s", paused=True, on_dead="hold",
        lease=5, share="time", partition_max_running=1, partition_rate="1/s",
    )  # fmt: skip
    settings = asdict(config)
    del settings["partition_budget"]  # it has its own columns
    assert config_columns(StoredConfig(config, None))["config"] == msgspec.json.encode(settings).decode()
