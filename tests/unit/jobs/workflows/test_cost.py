"""Workflows add no cost to plain tasks. The tests count operations instead of measuring time."""

import re
from pathlib import Path
from typing import Any

import pytest

from taskmq import App
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement
from taskmq.outcome import Ack
from tests.stores.sql.server_faults import shared_server
from tests.support.servers import redis_server


def life(store: Any) -> None:
    """Enqueue, claim and settle one plain task, and then twenty."""
    for count in (1, 20):
        messages = [Message(id=new_id(), queue="q", handler="h", body=b"{}") for _ in range(count)]
        store.enqueue(Enqueue(messages=messages))
        claim = Claim(queues=["q"], limit=count, worker="w")
        deliveries = store.claim(claim).deliveries
        assert len(deliveries) == count
        store.settle_and_claim(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries]), claim)


def start_workflow(app: App) -> None:
    step = app.ref("h", queue="other").step(1)
    app.start(app.ref("h", queue="other").step(step))


@pytest.mark.parametrize("server", [None, "postgresql", "mariadb"])
def test_workflows_add_no_sql_to_ordinary_tasks(server: str | None, tmp_path: Path) -> None:
    """In SQL, a plain task uses as many statements with a workflow present as without, and none only for stages."""
    sent: list[str] = []
    if server is None:
        app = App(f"sqlite:///{tmp_path}/q.db")
        app.store._engine._connection.set_trace_callback(sent.append)  # type: ignore[attr-defined]
    else:
        sql_server = shared_server(server)
        app = App(sql_server.url(sql_server.new_location()))
        note_statements(app.store, sent)
    for _ in range(2):  # a new queue's first claims take the general path
        life(app.store)
    counts = []
    for _ in range(2):
        sent.clear()
        life(app.store)
        counts.append(sum("pg_notify" not in statement for statement in sent))  # notifications depend on the time
        assert [text for text in sent if "taskmq_stages" in text and "taskmq_queues" not in text] == []
        start_workflow(app)
    assert counts[0] == counts[1] > 0
    app.close()


def note_statements(store: Any, sent: list[str]) -> None:
    """Note what is sent to a database server."""
    transaction = store._engine._transaction

    def noted(connection: Any) -> Any:
        session = transaction(connection)
        exchange = session._exchange

        def note(pending: Any) -> None:
            sent.extend(getattr(deferred, "text", None) or deferred.statement for deferred in pending)
            exchange(pending)

        session._exchange = note
        return session

    store._engine._transaction = noted


def test_workflows_add_no_redis_commands_to_ordinary_tasks(tmp_path: Path) -> None:
    """On Redis, a plain task's scripts run the same commands with a workflow present as without."""
    app = App(redis_server().url(f"{tmp_path.name}cost:"))
    life(app.store)
    command = app.store._runner.command  # type: ignore[attr-defined]
    counts = []
    for _ in range(2):
        command("DEL", f"{tmp_path.name}cost:wake:q")  # unused wake tokens, which are bounded
        command("CONFIG", "RESETSTAT")
        life(app.store)
        counts.append(dict(re.findall(r"cmdstat_(\S+):calls=(\d+)", command("INFO", "commandstats").decode())))
        start_workflow(app)
    assert counts[0] == counts[1]
    assert int(counts[0]["mset"]) > 0
    app.store.flush()
    app.close()
