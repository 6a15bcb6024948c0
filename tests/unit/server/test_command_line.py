"""The commands taskmq migrate, admin and server, and the protocol example."""

import json
import re
import shlex
import signal
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx2
import pytest

from taskmq.cli.server import limits
from tests.stores.sql.server_faults import private_server
from tests.unit.server.commands import PLACE, ROOT, environment, run, server


def run_apart(path: Path, *arguments: str, **variables: str) -> tuple[int, str, str]:
    """Run the command in a subprocess in which every warning is an error."""
    command = [sys.executable, "-W", "error", "-m", "taskmq", *arguments]
    done = subprocess.run(command, env={**environment(path), **variables}, capture_output=True, text=True, timeout=60)
    return done.returncode, done.stdout, done.stderr


@pytest.fixture
def migrated(tmp_path: Path) -> Path:
    assert run(tmp_path, "migrate", "up")[:2] == (0, "applied=3 current=000003\n")
    return tmp_path


def test_migrations_go_up_and_down(migrated: Path) -> None:
    assert run_apart(migrated, "migrate", "up")[:2] == (0, "applied=0 current=000003\n")
    assert not stat.S_IMODE((migrated / "t.db").stat().st_mode) & 0o007
    assert run(migrated, "migrate", "status")[:2] == (0, "current=000003 latest=000003 pending=0\n")
    assert run(migrated, "migrate", "down", "--to", "2")[0] == 2
    assert run(migrated, "migrate", "down", "--to", "2", "--yes")[:2] == (0, "undone=1 current=000002\n")
    code, out, _ = run(migrated, "migrate", "status", "--json")
    assert (code, json.loads(out)) == (1, {"current": "000002", "latest": "000003", "pending": 1})
    code, _, err = run(migrated, "server")
    assert (code, err.count("\n")) == (2, 1)
    assert "taskmq migrate up" in err


def test_bootstrap_writes_a_private_file_and_never_the_token_elsewhere(migrated: Path) -> None:
    output = migrated / "c.json"
    code, out, err = run_apart(migrated, "admin", "bootstrap", *PLACE, "--worker-access", "--output", str(output))
    assert (code, err) == (0, "")
    credentials = json.loads(output.read_text())
    assert out == (
        f"application=a namespace=n environment=e queue=initial queue_id={credentials['queue']['queue_id']} "
        f"token_id={credentials['token_id']} output={output}\n"
    )
    assert stat.S_IMODE(output.stat().st_mode) == 0o600
    assert credentials["token"].startswith(f"tmq_{credentials['token_id']}_")
    assert (credentials["format"], credentials["expires_at"], "url" in credentials) == (1, None, False)
    repeated = run(migrated, "admin", "bootstrap", *PLACE, "--output", str(output))
    assert repeated[0] == 4
    named_file = migrated / "named.json"
    arguments = ("--url", "https://tasks.example", "--expires", "90d", "--output", str(named_file))
    assert run(migrated, "admin", "bootstrap", *PLACE, *arguments)[0] == 0
    assert json.loads(named_file.read_text())["url"] == "https://tasks.example"
    assert json.loads(named_file.read_text())["expires_at"] is not None
    link = migrated / "link.json"
    link.symlink_to(migrated / "target.json")
    assert run(migrated, "admin", "bootstrap", *PLACE, "--output", str(link))[0] == 4
    nowhere = ("--database", "postgresql://127.0.0.1:1/none", "--output", str(output))  # the file is looked at first
    assert run(migrated, "admin", "bootstrap", *PLACE, *nowhere)[0] == 4
    printed = json.loads(run(migrated, "admin", "bootstrap", *PLACE, "--json", "--output", str(migrated / "j"))[1])
    assert printed["queue_id"] == credentials["queue"]["queue_id"]
    conflicting = ("--application", "b", *PLACE[2:])
    other = migrated / "o.json"
    assert run(migrated, "admin", "bootstrap", *conflicting, "--output", str(other))[0] == 4
    assert not other.exists()


def test_the_documented_start_works_for_every_team(migrated: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The commands of the page run one after another on one database; whose namespace is taken hears what to do."""
    monkeypatch.chdir(migrated)
    page = (ROOT / "docs/operation/server-operation.md").read_text()
    commands = re.findall(r"^taskmq (admin .+)$", page.replace("\\\n", ""), re.MULTILINE)
    assert len(commands) == 5
    for command in commands:
        assert run(migrated, *shlex.split(command))[0] == 0, command
    conflicting = ("--application", "c", "--namespace", "shop", *PLACE[4:], "--output", "c.json")
    code, _, err = run(migrated, "admin", "bootstrap", *conflicting)
    assert (code, "--namespace c" in err) == (4, True)


def test_public_address_requires_tls(migrated: Path) -> None:
    assert run(migrated, "server", "--http-addr", "0.0.0.0:0")[0] == 2
    assert run(migrated, "server", "--http-addr", "nonsense")[0] == 2
    assert run(migrated, "server", TASKMQ_DATABASE_URL="redis://x")[0] == 2
    assert run(migrated, "migrate", "up", TASKMQ_DATABASE_URL="")[0] == 2


def test_limits_come_from_the_environment(migrated: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("MAX_BODY", "x"), ("MAX_PAYLOAD", str(900 * 1024 + 1)), ("REQUEST_RATE", "0")):
        code, _, err = run(migrated, "server", **{f"TASKMQ_{name}": value})
        assert (code, err.count("\n")) == (2, 1)
        assert f"TASKMQ_{name}" in err
    monkeypatch.setenv("TASKMQ_REQUEST_BURST", "7")
    assert limits() == {"request_burst": 7}


def example(path: Path, **variables: str) -> tuple[int, str, str]:
    command = [sys.executable, "-W", "error", str(ROOT / "examples/priority/main.py")]
    done = subprocess.run(command, env={**environment(path), **variables}, capture_output=True, text=True, timeout=40)
    return done.returncode, done.stdout, done.stderr


def test_the_example_prints_exactly_its_two_lines(migrated: Path) -> None:
    """It does so with a server, also after a Ctrl-C for others, and fails with a single line on stderr without one."""
    output = migrated / "c.json"
    assert run(migrated, "admin", "bootstrap", *PLACE, "--worker-access", "--output", str(output))[0] == 0
    assert example(migrated)[0] == 2
    with server(migrated) as (process, url):
        process.send_signal(signal.SIGINT)
        variables = {"TASKMQ_URL": url, "TASKMQ_CREDENTIALS_FILE": str(output)}
        code, out, err = example(migrated, **variables)
        assert (code, err) == (0, "")
        assert out == (
            "submitted_priorities=0,9,4 executed_priorities=9,4,0\n"
            "completed=3 attempts_per_task=1 worker_drained=true\n"
        )
        host, _, port = url.removeprefix("http://").partition(":")
        second_server: Any = run(migrated, "server", "--http-addr", f"{host}:{port}")
        assert second_server[0] == 1
    code, out, err = example(migrated, **variables)
    assert (code, out, err.count("\n")) == (1, "", 1)


def test_server_does_not_log_the_internal_requests_of_the_dashboard(
    migrated: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    output = migrated / "c.json"
    assert run(migrated, "admin", "bootstrap", *PLACE, "--output", str(output))[0] == 0
    with server(migrated) as (_, url), httpx2.Client(base_url=url, trust_env=False, timeout=30) as browser:
        token = json.loads(output.read_text())["token"]
        browser.post("/ui/sign-in", data={"token": token}, headers={"Sec-Fetch-Site": "same-origin"})
        assert browser.get("/ui/").status_code == 200
    assert "HTTP Request" not in capfd.readouterr().err


def test_tokens_are_created_rotated_and_revoked(migrated: Path) -> None:
    file, rotated_file = migrated / "c.json", migrated / "r.json"
    assert run(migrated, "admin", "bootstrap", *PLACE, "--output", str(file))[0] == 0
    scopes = ("--scope", "limits:manage", "--scope", "tasks:read:initial")
    token_file = migrated / "t.json"
    code, out, err = run(migrated, "admin", "token", "create", *PLACE[:6], *scopes, "--output", str(token_file))
    content = json.loads(token_file.read_text())
    assert (code, out, err) == (0, f"token_id={content['token_id']} output={token_file}\n", "")
    assert content["scopes"][0] == {"scope": "limits:manage", "queues": "*"}
    assert len(content["scopes"][1]["queues"][0]) == 32
    old = content["token_id"]
    fewer = run(migrated, "admin", "token", "narrow", old, "--scope", "tasks:read:initial")
    assert fewer[:2] == (0, f"token_id={old} narrowed=true\n")
    assert run(migrated, "admin", "token", "narrow", old, "--scope", "tasks:read")[0] == 4
    code, out, err = run(migrated, "admin", "token", "rotate", old, "--overlap", "1h", "--output", str(rotated_file))
    content = json.loads(rotated_file.read_text())
    assert (code, out, err) == (0, f"token_id={content['token_id']} replaces={old} output={rotated_file}\n", "")
    assert stat.S_IMODE(rotated_file.stat().st_mode) == 0o600
    assert (content["application"], content["namespace"], content["environment"]) == ("a", "n", "e")
    assert [grant["scope"] for grant in content["scopes"]] == ["tasks:read"]
    lines = [json.loads(line) for line in run(migrated, "admin", "token", "list", "--json")[1].splitlines()]
    ends = {line["token_id"]: line["expires_at"] for line in lines}
    assert (ends[old] is not None, ends[content["token_id"]]) == (True, None)
    assert run(migrated, "admin", "token", "revoke", old)[:2] == (0, f"token_id={old} revoked=true\n")
    assert run(migrated, "admin", "token", "rotate", old, "--output", str(migrated / "x.json"))[0] == 4
    assert run(migrated, "admin", "token", "revoke", "0" * 16)[0] == 5
    assert not (migrated / "x.json").exists()
    lines = [json.loads(line) for line in run(migrated, "admin", "audit", "--json")[1].splitlines()]
    done = ["token.revoke", "token.rotate", "token.narrow", "token.create", "bootstrap"]
    assert [(line["actor"], line["action"]) for line in lines] == [("cli", action) for action in done]
    assert len({line["environment_id"] for line in lines}) == 1
    assert run(migrated, "admin", "audit", "--limit", "1")[1].count("\n") == 2


def test_rotated_token_keeps_its_expiry(migrated: Path) -> None:
    first, second = migrated / "first.json", migrated / "second.json"
    assert run(migrated, "admin", "bootstrap", *PLACE, "--expires", "1h", "--output", str(first))[0] == 0
    old = json.loads(first.read_text())["token_id"]
    assert run(migrated, "admin", "token", "rotate", old, "--overlap", "1d", "--output", str(second))[0] == 0
    lines = run(migrated, "admin", "token", "list", "--json")[1].splitlines()
    before, after = (json.loads(line)["expires_at"] for line in lines)
    assert before == after is not None


def test_applications_namespaces_and_environments_are_made_once(migrated: Path) -> None:
    code, out, _ = run(migrated, "admin", "application", "create", "payer")
    assert code == 0
    assert re.fullmatch(r"application=payer application_id=[0-9a-f]{32}\n", out)
    assert run(migrated, "admin", "application", "create", "payer")[0] == 4
    code, out, _ = run(migrated, "admin", "namespace", "create", "--application", "payer", "its")
    assert code == 0
    assert re.fullmatch(r"namespace=its namespace_id=[0-9a-f]{32} application=payer\n", out)
    assert run(migrated, "admin", "namespace", "create", "--application", "nobody", "other")[0] == 5
    create = ("admin", "environment", "create", "--namespace", "its", "test", "--application")
    code, out, _ = run(migrated, *create, "payer")
    assert code == 0
    assert re.fullmatch(r"environment=test environment_id=[0-9a-f]{32} namespace=its application=payer\n", out)
    assert [run(migrated, *create, owner)[0] for owner in ("payer", "nobody")] == [4, 5]


def test_environments_are_deleted_before_their_namespace(migrated: Path) -> None:
    output = ("--output", str(migrated / "a.json"))
    assert run(migrated, "admin", "bootstrap", *PLACE, *output)[0] == 0
    environment = ("admin", "environment", "delete", "--namespace", "n", "e")
    namespace = ("admin", "namespace", "delete", "n")
    code, _, err = run(migrated, *namespace)
    assert (code, "delete them first" in err) == (4, True)
    for command, prefix in ((environment, "deleted=e environment_id="), (namespace, "deleted=n namespace_id=")):
        code, out, _ = run(migrated, *command)
        assert (code, out.startswith(prefix)) == (0, True)
        assert run(migrated, *command)[0] == 5
    assert run(migrated, "admin", "token", "list", "--json") == (0, "", "")
    actions = [json.loads(line)["action"] for line in run(migrated, "admin", "audit", "--json")[1].splitlines()]
    assert actions == ["namespace.delete", "environment.delete", "bootstrap"]


def test_quotas_are_set_and_shown_for_an_application(migrated: Path) -> None:
    limits = ("admin", "application", "limits", "payer")
    assert run(migrated, *limits)[0] == 5
    assert run(migrated, "admin", "application", "create", "payer")[0] == 0
    assert run(migrated, *limits, "--max-queued", "9", "--start-rate", "5/m")[0] == 0
    code, out, _ = run(migrated, *limits, "--max-queued", "0", "--max-running", "3")
    assert (code, out.splitlines()[1:5]) == (
        0, ["max_queued\t\t", "max_running\t3\t", "connections\t\t", "submit_rate\t\t"],
    )  # fmt: skip
    arguments = ("admin", "environment", "create", "--application", "payer", "--namespace", "its", "test")
    assert run(migrated, *arguments)[0] == 0
    printed = json.loads(run(migrated, *limits, "--json")[1])
    assert printed["application"]["start_rate"] == {"count": 5, "period_ms": 60_000, "burst": 5}
    assert printed["usage"] == {"queued": 0, "running": 0, "connections": 0, "submits": None, "starts": 0}
    for option, value in (("--max-queued", "-1"), ("--max-running", "many"), ("--submit-rate", "5"), ("--sleep", "5")):
        code, _, err = run(migrated, *limits, option, value)
        assert (code, option in err or value in err) == (2, True), err


def test_a_server_waits_for_its_database(tmp_path: Path) -> None:
    side = private_server("postgresql")
    variables = {"TASKMQ_DATABASE_URL": side.url(side.new_location())}
    assert run(tmp_path, "migrate", "up", **variables)[0] == 0
    side.halt()
    command = [sys.executable, "-m", "taskmq", "server", "--http-addr", "127.0.0.1:0"]
    pipes: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    with subprocess.Popen(command, env={**environment(tmp_path), **variables}, **pipes) as process:
        try:
            assert process.stdout is not None
            assert process.stderr is not None
            assert any("waiting for it before starting" in line for line in process.stderr)
            side.start()
            assert process.stdout.readline().startswith("listening=")
            process.send_signal(signal.SIGTERM)
            assert process.wait(20) == 0
        finally:
            process.kill()
