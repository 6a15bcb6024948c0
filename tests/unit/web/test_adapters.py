"""Mounting the dashboard in other applications, and authentication in ``taskmq web``."""

import io
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any
from wsgiref.util import setup_testing_defaults
from wsgiref.validate import validator

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount
from starlette.testclient import TestClient

from taskmq import ConfigError
from taskmq.web import Access, Dashboard
from taskmq.web.auth_middleware import AuthMiddleware
from taskmq.web.http import Request, Response
from taskmq.web.signin import Key, Passwords, Proxy, add_user
from tests.support.guarded import GuardedProcess
from tests.unit.web.shop import OWN, Visitor, fill, forms, make_app, text


@pytest.fixture
def dashboard() -> Iterator[Dashboard]:
    with make_app() as app:
        fill(app)
        dashboard = Dashboard(app, access=lambda request: Access("kim", act=True) if request.native else None)
        yield dashboard
        dashboard.close()


def test_dashboard_mounts_in_starlette(dashboard: Dashboard) -> None:
    client = TestClient(Starlette(routes=[Mount("/ops", dashboard.asgi)]), follow_redirects=False)
    page = client.get("/ops/queues/mail")
    assert page.status_code == 200
    assert page.headers["cache-control"] == "no-store"
    style = client.get(re.findall(r'href="([^"]+\.css)"', page.text)[0])
    assert style.headers["content-type"].startswith("text/css")
    assert style.headers["cache-control"].endswith("immutable")
    assert {response.headers["x-content-type-options"] for response in (page, style, client.get("/ops/x"))} == {
        "nosniff"
    }
    done = client.post("/ops/do/pause_queue", data={"queue": "mail"}, headers=OWN)
    assert done.headers["location"].startswith("/ops/?done=pause_queue")
    assert client.post("/ops/do/pause_queue", data={"queue": "x" * 70_000}, headers=OWN).status_code == 413
    assert client.post("/ops/do/pause_queue", json={"queue": "mail"}, headers=OWN).status_code == 415


def test_dashboard_runs_as_wsgi_app(dashboard: Dashboard) -> None:

    def ask(path: str, body: bytes = b"") -> tuple[str, bytes]:
        environ: dict[str, Any] = {"SCRIPT_NAME": "/ops", "PATH_INFO": path, "QUERY_STRING": ""}
        environ["HTTP_SEC_FETCH_SITE"] = "same-origin"
        environ |= {"wsgi.input": io.BytesIO(body), "REQUEST_METHOD": "POST" if body else "GET"}
        environ |= {
            "QUERY_STRING": "",
            "CONTENT_TYPE": "application/x-www-form-urlencoded",
            "CONTENT_LENGTH": str(len(body)),
        }
        setup_testing_defaults(environ)
        statuses: list[str] = []
        parts = validator(dashboard.wsgi)(environ, lambda status, headers, error=None: statuses.append(status))
        sent = b"".join(parts)
        parts.close()
        return statuses[0], sent

    status, page = ask("/queues/mail")
    assert status == "200 OK"
    assert b'action="/ops/do/pause_queue"' in page
    assert ask("/do/pause_queue", b"queue=mail")[0] == "303 See Other"


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_web_stops_cleanly_as_soon_as_it_has_printed_its_address(number: int, tmp_path: Path) -> None:
    with make_app(f"sqlite:///{tmp_path / 'shop.db'}") as app:
        fill(app)
    command = [sys.executable, "-m", "taskmq", "web", "--url", app.config.url, "--listen", "127.0.0.1:0"]
    with GuardedProcess(command, str(tmp_path), stdout=subprocess.PIPE) as process:
        assert process.stdout.readline().startswith(b"http://127.0.0.1:")
        process.send_signal(number)
        assert process.wait(60) == 0


def test_the_key_opens_the_dashboard_once(dashboard: Dashboard) -> None:
    key = Key()
    dashboard._access = key.access
    visitor = Visitor(AuthMiddleware(dashboard, key).answer)
    local = {"host": "127.0.0.1:8787"}
    assert visitor.get("/", **local).status == 403
    assert visitor.get("/?key=wrong", **local).status == 403
    assert visitor.get(f"/?key={key.key}", host="evil.example:8787").status == 403
    entry = visitor.get(f"/?key={key.key}", **local)
    cookie, _, rules = entry.headers["set-cookie"].partition(";")
    assert rules.split("; ")[1:3] == ["HttpOnly", "SameSite=Strict"]
    assert visitor.get(entry.headers["location"], cookie=cookie, **local).status == 200
    assert key.access(Request(method="GET", path="/", headers={"cookie": cookie, **local})) == Access("you", act=True)
    forged = f"{cookie}x"
    assert key.access(Request(method="GET", path="/", headers={"cookie": forged, **local})) is None


def test_dashboards_on_one_host_keep_separate_sessions() -> None:
    keys = {"localhost:8787": Key(), "localhost:8788": Key()}
    cookies = ['theme={"dark": [1, 2]}', "x"]
    for host, key in keys.items():
        entry = key.answer(Request(method="GET", path="/", query={"key": key.key}, headers={"host": host}))
        assert isinstance(entry, Response)
        cookies.append(entry.headers["set-cookie"].partition(";")[0])
    for host, key in keys.items():
        request = Request(method="GET", path="/", headers={"host": host, "cookie": "; ".join(cookies)})
        assert key.access(request) == Access("you", act=True)


@pytest.mark.parametrize(
    ("client", "headers", "is_allowed"),
    [
        ("127.0.0.1", {"host": "localhost:8787"}, True),
        ("127.0.0.1", {"host": "dash.example"}, False),
        ("127.0.0.1", {"host": "localhost:8787", "x-forwarded-for": "10.0.0.9"}, False),
        ("10.0.0.9", {"host": "localhost:8787"}, False),
        ("10.0.0.9", {"host": "dash.example", "authorization": "Bearer of-metrics-0123456"}, True),
    ],
    ids=str,
)
def test_metrics_require_local_client_or_token(
    dashboard: Dashboard, client: str, headers: dict[str, str], is_allowed: bool
) -> None:
    request = Request(method="GET", path="/metrics", client=client, headers=headers)
    response = AuthMiddleware(dashboard, Key(), "of-metrics-0123456").answer(request)
    assert (response.status == 200, b"taskmq_queue_tasks" in response.body) == (is_allowed, is_allowed)


def test_people_sign_in_with_passwords(dashboard: Dashboard, tmp_path: Path) -> None:
    file = tmp_path / "team"
    add_user(file, "kim", "correct horse", read_only=False)
    add_user(file, "lee", "battery staple", read_only=True)
    assert "horse" not in file.read_text()
    assert file.stat().st_mode & 0o077 == 0
    sign_in = Passwords(file)
    visitor = Visitor(AuthMiddleware(dashboard, sign_in).answer)
    assert "Sign in" in text(visitor.get("/queues/mail"))
    assert visitor.get("/queues/mail").status == 401
    wrong = visitor.post("/sign-in", user="kim", password="battery staple")
    assert (wrong.status, "Incorrect name or password." in text(wrong)) == (403, True)
    assert visitor.post("/sign-in", user="nobody", password="x").status == 403
    assert (
        visitor.post("/sign-in", {"sec-fetch-site": "cross-site"}, user="kim", password="correct horse").status == 403
    )

    def cookie(user: str, password: str) -> Request:
        entry = visitor.post("/sign-in", user=user, password=password)
        return Request(method="GET", path="/", headers={"cookie": entry.headers["set-cookie"].partition(";")[0]})

    kim, lee = cookie("kim", "correct horse"), cookie("lee", "battery staple")
    assert (sign_in.access(kim), sign_in.access(lee)) == (Access("kim", act=True), Access("lee", act=False))
    file.write_text(file.read_text().partition("\n")[2])
    assert sign_in.access(kim) is None
    assert sign_in.access(lee) is not None
    add_user(file, "lee", "Incorrect name or password", read_only=True)
    assert sign_in.access(lee) is None, "a session ends with its password"


@pytest.mark.parametrize(
    ("back", "location"),
    [
        ("/partitions?code=acme", "/tasks/partitions?code=acme"),
        ("//other.example/x", "/tasks/other.example/x"),
        ("/queues/../../admin", "/tasks/"),
        ("/queues/%2e%2e/%2e%2e", "/tasks/queues/%252e%252e/%252e%252e"),
        ("/do/pause_queue", "/tasks/"),
        ("/sign-in", "/tasks/"),
    ],
)
def test_sign_in_leads_only_to_own_pages(dashboard: Dashboard, tmp_path: Path, back: str, location: str) -> None:
    add_user(tmp_path / "team", "kim", "correct horse", read_only=False)
    sign_in = Passwords(tmp_path / "team")
    dashboard._access, answer = sign_in.access, AuthMiddleware(dashboard, sign_in).answer
    form, headers = {"user": "kim", "password": "correct horse", "back": back}, dict(OWN)
    for _ in ("first tab", "second tab"):
        response = answer(Request(method="POST", path="/sign-in", root="/tasks", form=form, headers=headers))
        assert response.headers["location"] == location
        headers["cookie"] = response.headers["set-cookie"].partition(";")[0]
    assert Visitor(answer).post("/sign-out", {"sec-fetch-site": "cross-site"}).status == 403
    assert Visitor(answer).get("/workers", **headers).status == 200
    assert "Max-Age=0" in Visitor(answer).post("/sign-out", headers).headers["set-cookie"]
    assert Visitor(answer).get("/workers", **headers).status == 401


def test_sign_in_keeps_the_name_and_reports_a_lost_action(dashboard: Dashboard, tmp_path: Path) -> None:
    add_user(tmp_path / "team", "kim", "correct horse", read_only=False)
    sign_in = Passwords(tmp_path / "team")
    dashboard._access, visitor = sign_in.access, Visitor(AuthMiddleware(dashboard, sign_in).answer)
    ((_, fields),) = forms(visitor.post("/do/pause_queue", queue="mail", back="/workers"))
    ((_, fields),) = forms(visitor.post("/sign-in", **fields | {"user": "kim", "password": "wrong"}))
    response = visitor.post("/sign-in", **fields | {"password": "correct horse"})
    page = visitor.get(response.headers["location"], cookie=response.headers["set-cookie"].partition(";")[0])
    assert "Your last action was not performed" in text(page)


def test_user_header_is_trusted_only_from_proxy(dashboard: Dashboard) -> None:
    sign_in = Proxy("X-Forwarded-User", ("10.0.0.0/30",))
    proxy_headers = {"x-forwarded-user": "kim"}
    assert sign_in.access(Request(method="GET", path="/", headers=proxy_headers, client="10.0.0.2")) == Access(
        "kim", act=True
    )
    assert sign_in.access(Request(method="GET", path="/", headers=proxy_headers, client="10.0.0.9")) is None
    assert sign_in.access(Request(method="GET", path="/", client="10.0.0.2")) is None
    assert Visitor(AuthMiddleware(dashboard, sign_in).answer).get("/", **proxy_headers).status == 403
    with pytest.raises(ConfigError, match="--proxy"):
        Proxy("x", ("proxy.example",))


@pytest.mark.parametrize(
    ("text_of_file", "expected_error"), [(None, "be read"), ("", "has no users"), ("#x:y\n", "has no users")]
)
def test_missing_or_empty_password_file_fails_startup(
    tmp_path: Path, text_of_file: str | None, expected_error: str
) -> None:
    file = tmp_path / "team"
    if text_of_file is not None:
        file.write_text(text_of_file)
    with pytest.raises(ConfigError, match=expected_error):
        Passwords(file)


def test_missing_uvicorn_prints_install_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "taskmq.web.server", raising=False)
    monkeypatch.setitem(sys.modules, "uvicorn", None)
    with pytest.raises(ConfigError, match=r"needs 'uvicorn', which is not installed: pip install .*'uvicorn>="):
        import_module("taskmq.web.server")
