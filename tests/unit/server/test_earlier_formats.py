"""Dashboard sessions and worker sessions that version 0.1.0 created stay valid after an upgrade."""

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from taskmq._server.auth import Tokens
from taskmq._server.database import sessions
from taskmq._server.errors import ApiError
from taskmq._server.permissions import WORKER, Grant
from tests.unit.server.kit import Socket, running

KEY = b"k" * 32
DASHBOARD_SESSION = "0123456789abcdef.4102444800.25bee7088ba1a76260dc3190a1290945e72e80acdb11e8b23b5b6778b44860ab"


def test_earlier_dashboard_session_identifies_its_token() -> None:
    looked_up = []

    async def look_up(token_id: str, secret: str | None, session: str | None) -> None:
        looked_up.append((token_id, secret))

    tokens = Tokens(look_up, 1, 1)
    tokens.session_key = KEY
    for session in (DASHBOARD_SESSION, "f" + DASHBOARD_SESSION[1:]):
        with pytest.raises(ApiError):
            asyncio.run(tokens.identify(session))
    assert looked_up == [("0123456789abcdef", None)]  # only the unmodified session has a valid signature


def test_worker_session_without_an_owner_resumes_only_for_its_queues(tmp_path: Path) -> None:
    with running(tmp_path) as server:
        task = server.submit("one", handler="h")
        other = server.http.post("/v1/queues", json={"name": "other"}).json()["data"]["queue_id"]
        own, foreign = (
            server.grant(*(Grant(scope, [queue_id]) for scope in WORKER))[0] for queue_id in (task["queue_id"], other)
        )
        delivery = {"task_id": task["task_id"], "epoch": 1}
        with Socket(server, own) as socket:
            session_id = socket.hello()["session_id"]
            socket.claim(1, "initial")
            assert socket.ask("start", **delivery)["type"] == "started"
        with server.database.write() as connection:
            (record,) = sessions.find(connection, [session_id])
            info = {name: record.info[name] for name in ("capabilities", "capacity", "resource_keys", "sdk")}
            sessions.put(connection, replace(record, info=info), new=False)

        resume = {"session_id": session_id, "deliveries": [delivery]}
        with Socket(server, foreign) as socket:
            assert socket.hello(resume=resume)["resumed"] == []
        with Socket(server, own) as socket:
            assert socket.hello(resume=resume)["session_id"] == session_id
            assert socket.ask("finish", **delivery, outcome="success")["state"] == "SUCCEEDED"
