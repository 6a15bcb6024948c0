"""The dashboard at ``/ui`` of a server."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx2
import pytest

from taskmq._server.database import tenants
from taskmq._server.permissions import Grant
from tests.support.waiting import until
from tests.unit.server.kit import Running, running

OWN = {"sec-fetch-site": "same-origin"}


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Running]:
    with running(tmp_path) as server:
        yield server


@contextmanager
def signed_in(server: Running, token: str) -> Iterator[httpx2.Client]:
    with httpx2.Client(base_url=server.url, follow_redirects=True, timeout=20) as client:
        client.post("/ui/sign-in", data={"token": token}, headers=OWN)
        yield client


def test_a_token_opens_its_environment(server: Running) -> None:
    """Who signs in with a token sees its queues and tasks, and does what it allows, as over HTTP."""
    task = server.submit("one", handler="shop.send")
    with httpx2.Client(base_url=server.url) as outsider:
        assert (outsider.get("/ui").status_code, outsider.get("/ui/queues/initial").status_code) == (401, 401)
        wrong = outsider.post("/ui/sign-in", data={"token": "tmq_x"}, headers=OWN)
        assert "The token is unknown, revoked or has expired." in wrong.text
    with signed_in(server, server.token) as client:
        assert "shop.send" in client.get("/ui/queues/initial").text
        assert "Conditions for starting" in client.get(f"/ui/tasks/{task['task_id']}").text
        pages = ("", "/partitions", "/failures", "/schedules", "/workflows", "/workers")
        assert {page: client.get(f"/ui{page}").status_code for page in pages} == dict.fromkeys(pages, 200)
        done = client.post("/ui/do/pause_queue", data={"queue": "initial"}, headers=OWN)
        assert "Queue initial is paused." in done.text
        foreign = client.post(
            "/ui/do/resume_queue", data={"queue": "initial"}, headers={"sec-fetch-site": "cross-site"}
        )
        assert foreign.status_code == 403
    assert server.store.stats()[0].config.paused


def test_a_session_ends_with_its_token(server: Running) -> None:
    """A token that may only read has no buttons; revoked, its session is over; a changed one opens nothing."""
    token, _ = server.grant(Grant("tasks:read"))
    with signed_in(server, token) as client:
        page = client.get("/ui/queues/initial")
        assert (page.status_code, "/do/" in page.text) == (200, False)
        ((name, session),) = client.cookies.items()
        repeated = client.post("/ui/sign-in", data={"token": session}, headers=OWN)
        assert repeated.status_code == 403, "a session gets itself no other one"
        with server.database.write() as connection:
            tenants.revoke_token(connection, token[4:20])
        until(lambda: client.get("/ui").status_code == 401)
    other = httpx2.Client(base_url=server.url, cookies={name: f"{server.token[4:20]}{session[16:]}"})
    with other:
        assert other.get("/ui").status_code == 401


def test_sign_out_ends_one_session_on_every_server(server: Running, tmp_path: Path) -> None:
    with (
        running(tmp_path, node="n2") as other_server,
        signed_in(server, server.token) as client,
        signed_in(server, server.token) as colleague,
    ):
        ((name, session),) = client.cookies.items()

        def status_on(node: Running) -> int:
            cookie = f"{name.rpartition('-')[0]}-{node.url.rpartition(':')[2]}={session}"
            return httpx2.get(f"{node.url}/ui/workers", headers={"cookie": cookie}, timeout=20).status_code

        assert (status_on(server), status_on(other_server)) == (200, 200)
        client.post("/ui/sign-out", headers=OWN)
        assert status_on(server) == 401
        until(lambda: status_on(other_server) == 401)
        assert colleague.get("/ui/workers").status_code == 200
        colleague.post("/ui/sign-out", headers=OWN)
        assert status_on(server) == 401, "a later sign-out keeps the record of this one"


def test_narrowed_token_sees_no_cached_queue(server: Running) -> None:
    queue_id = server.submit("one")["queue_id"]
    server.http.post("/v1/queues", json={"name": "payroll"})
    token, _ = server.grant(Grant("tasks:read"))
    with signed_in(server, token) as client, server.client(token) as api:
        assert "payroll" in client.get("/ui").text
        with server.database.write() as connection:
            token_row = tenants.find_token(connection, token[4:20])
            assert token_row is not None
            tenants.narrow_token(connection, token_row, [Grant("tasks:read", [queue_id])])
        until(lambda: "payroll" not in api.get("/v1/queues").text and "payroll" not in client.get("/ui").text)


def test_customer_pages_show_only_the_queues_of_the_token(server: Running) -> None:
    task = server.submit("one", partition="acme")
    server.http.post("/v1/queues", json={"name": "payroll"})
    token, _ = server.grant(Grant("tasks:read", [task["queue_id"]]))
    with signed_in(server, token) as client:
        listing = client.get("/ui/partitions")
        assert "acme" in listing.text
        for page in (listing, client.get("/ui/partitions?code=acme"), client.get("/ui/limits")):
            assert page.status_code == 200
            assert "payroll" not in page.text
            assert "/do/" not in page.text
        assert client.get("/ui/partitions?queue=payroll").status_code == 404


def test_pause_for_later_queues_is_shown_and_resumed(server: Running) -> None:
    task = server.submit("one", partition="acme")
    narrow_token, _ = server.grant(Grant("tasks:read", [task["queue_id"]]))
    with signed_in(server, server.token) as client, signed_in(server, narrow_token) as narrow_client:
        client.post("/ui/do/pause_partition", data={"code": "acme"}, headers=OWN)
        page = client.post("/ui/do/resume_partition", data={"code": "acme", "queue": "initial"}, headers=OWN)
        assert "It stays paused in later queues" in page.text
        assert "In later queues" in client.get("/ui/partitions?code=acme").text
        assert "In later queues" not in narrow_client.get("/ui/partitions?code=acme").text
        client.post("/ui/do/resume_partition", data={"code": "acme"}, headers=OWN)
        assert "In later queues" not in client.get("/ui/partitions?code=acme").text
