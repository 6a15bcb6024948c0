"""The startup checks of ``taskmq web``. The pages are tested in tests/unit/web."""

import socket
import subprocess
import sys
from pathlib import Path

import httpx2
import pytest

from taskmq import App
from tests.support.guarded import GuardedProcess
from tests.unit.cli.project import Taskmq

FILE = "sqlite:///shop.db"


@pytest.mark.parametrize(
    ("arguments", "expected_error"),
    [
        (["--listen", "0.0.0.0:0"], "require sign-in"),
        (["--listen", "[::]:0"], "require sign-in"),
        (["--listen", "8787"], "is not of the form host:port"),
        (["--password-file", "nowhere"], "the password file nowhere cannot be read"),
        (["--password-file", "team", "--listen", "0.0.0.0:0"], "give --tls-cert and --tls-key"),
        (["--user-header", "X-User"], "must be used together"),
        (["--user-header", "X-User", "--proxy", "here"], "--proxy 'here' does not appear to be"),
        (["--user-header", "X-User", "--proxy", "10.0.0.2", "--password-file", "team"], "mutually exclusive"),
        (["--full-access"], "--full-access needs --add-user"),
        (["--add-user", "kim"], "requires --password-file"),
        (["--add-user", "kim:x", "--password-file", "team"], "invalid user name 'kim:x'"),
    ],
)
def test_unsafe_or_invalid_auth_options_are_rejected(
    taskmq: Taskmq, project: Path, arguments: list[str], expected_error: str
) -> None:
    (project / "team").write_text("kim:scrypt:x:y\n")
    ran = taskmq("web", "--url", FILE, *arguments, stdin="secret\nsecret\n")
    assert (ran.code, ran.out.startswith("http")) == (2, False)
    assert expected_error in ran.err


def test_port_in_use_is_reported(taskmq: Taskmq) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        ran = taskmq("web", "--url", FILE, "--listen", f"127.0.0.1:{port}")
    assert ran.code == 1
    assert f"cannot listen on 127.0.0.1:{port}: Address already in use" in ran.err


def test_passwords_are_asked_for_twice(taskmq: Taskmq, project: Path) -> None:
    ran = taskmq("web", "--password-file", "team", "--add-user", "kim", stdin="secret\nsecret\n")
    assert "kim has full access: team" in ran.out
    assert "secret" not in (project / "team").read_text() + ran.out


def test_actions_are_logged_with_their_user(project: Path) -> None:
    with App(FILE) as app:
        app.ref("h").enqueue()
    options = ["--url", FILE, "--listen", "127.0.0.1:0", "--user-header", "X-User", "--proxy", "127.0.0.1"]
    with GuardedProcess(
        [sys.executable, "-m", "taskmq", "web", *options], str(project), stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as web:
        try:
            assert web.stdout is not None
            url = f"{web.stdout.readline().decode().strip()}do/pause_queue"
            headers = {"X-User": "kim", "Sec-Fetch-Site": "same-origin"}
            httpx2.post(url, data={"queue": "default"}, headers=headers, trust_env=False, timeout=30)
        finally:
            web.terminate()
        assert b"taskmq.web: kim: pause_queue queue='default', 1" in web.communicate(timeout=30)[1]
        assert web.returncode == 0


def test_role_changes_only_when_the_command_names_it(taskmq: Taskmq) -> None:
    for options, role in ((["--read-only"], "read-only"), ([], "read-only"), (["--full-access"], "full"), ([], "full")):
        ran = taskmq("web", "--password-file", "team", "--add-user", "lee", *options, stdin="secret\nsecret\n")
        assert f"lee has {role} access" in ran.out
