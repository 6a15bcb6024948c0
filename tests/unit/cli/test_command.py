"""The command as a process: its imports, and how a worker starts and exits."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from taskmq._utils.extras import how_to_install
from taskmq.cli import main
from tests.unit.cli.project import Taskmq, tasks

HEAVY = ("sqlalchemy", "alembic", "rich", "asyncio", "sqlite3", "taskmq._worker", "taskmq._stores.sql")
RUN = [sys.executable, "-m", "taskmq"]
COMMANDS = list(main._COMMANDS)


def loaded_by(*arguments: str) -> set[str]:
    """The heavy modules that a command loads."""
    code = (
        "import sys\nfrom taskmq.cli.main import cli\n"
        f"try:\n    cli({list(arguments)!r})\nexcept SystemExit as end:\n    assert not end.code\n"
        f"print(*(name for name in {HEAVY!r} if name in sys.modules), file=sys.stderr)"
    )
    return set(subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True).stderr.split())


@pytest.mark.parametrize(
    "arguments",
    [("--help",), ("--version",), *((name, "--help") for name in COMMANDS)],
)
def test_help_loads_nothing_heavy(project: Path, arguments: tuple[str, ...]) -> None:
    """Asking for help or the version loads no database, worker, event loop or table printer."""
    assert loaded_by(*arguments) == set()


def test_status_does_not_import_worker(taskmq: Taskmq, shop: Path) -> None:
    """``status`` loads the store that it looks at, and neither the worker nor, off a terminal, rich."""
    taskmq("enqueue", "shop.note", "--app", "shop", "--args", '["t"]')
    assert not loaded_by("status", "--url", "sqlite:///shop.db") & {"taskmq._worker", "rich", "asyncio"}


def test_worker_runs_tasks_and_exits_cleanly_on_sigterm(taskmq: Taskmq, shop: Path) -> None:
    (shop / "shop.py").write_text(
        "import pathlib\nfrom taskmq import App\napp = App('sqlite:///shop.db')\n"
        "@app.task\ndef touch(name: str) -> str:\n    open(name, 'w').close()\n    return name\n"
    )
    os.mkfifo("ran")  # opening it blocks the handler until we read: no sleep is needed to know that it runs
    taskmq("enqueue", "shop.touch", "--app", "shop", "--args", '["ran"]')
    with subprocess.Popen([*RUN, "worker", "shop:app"], stderr=subprocess.PIPE, text=True) as worker:
        Path("ran").read_bytes()
        worker.send_signal(signal.SIGTERM)
        _, log = worker.communicate(timeout=60)
    assert worker.returncode == 0, log
    assert "handlers: shop.touch" in log
    assert [(task.state, task.result) for task in tasks()] == [("SUCCEEDED", "ran")]


@pytest.mark.parametrize(
    ("arguments", "expected_error"),
    [
        (("shop:app", "--app", "shop:app"), "given twice"),
        (("shop:app", "--concurrency", "0"), "concurrency 0"),
        (("shop:app", "--pool", "none"), "pool 'none'"),
        (("shop:app", "--prefetch", "few"), "neither auto nor a number"),
        (("shop:app", "--prefetch", "5000"), "prefetch 5000"),
        (("shop:app", "--grace", "soon"), "grace 'soon'"),
        (("shop:app", "--queues", "a b"), "queue 'a b'"),
        (("shop:app", "--log-level", "loud"), "'loud' is not one of"),
        (("bare:app",), "the app bare:app has no handlers"),
        ((), "no app is configured"),
    ],
)
def test_invalid_worker_option_prints_one_line_error(
    shop: Path, arguments: tuple[str, ...], expected_error: str
) -> None:
    (shop / "bare.py").write_text("from taskmq import App\napp = App('memory://')\n")
    ran = subprocess.run([*RUN, "worker", *arguments], capture_output=True, text=True, timeout=60, check=False)
    assert ran.returncode == 2
    assert expected_error in ran.stderr.splitlines()[-1]
    assert "Traceback" not in ran.stderr


def test_root_help_lists_commands_and_exit_codes(taskmq: Taskmq) -> None:
    bare, help_run = taskmq(), taskmq("--help")
    assert (bare.code, help_run.code) == (0, 0)
    assert bare.out == help_run.out
    for word in (*COMMANDS, "Exit codes", "not found"):
        assert word in help_run.out


def test_unknown_command_prints_one_line_error(taskmq: Taskmq) -> None:
    ran = taskmq("stats")
    assert ran.code == 2
    assert ran.err.startswith("taskmq: No such command 'stats'")
    assert ran.err.count("\n") == 1


def test_a_closed_pipe_is_no_error(taskmq: Taskmq, shop: Path) -> None:
    Path("n.csv").write_text("text\n" + "".join(f"{n}\n" for n in range(3000)))
    taskmq("enqueue", "shop.note", "--app", "shop", "--from", "n.csv")
    listing = [*RUN, "task", "list", "--url", "sqlite:///shop.db", "--limit", "3000", "--json"]
    with subprocess.Popen(listing, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.stderr.read() == b""


def test_unexpected_exception_exits_with_70(taskmq: Taskmq, shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An unexpected exception prints one line with its type and exits with code 70."""

    def broken(url: str, **_: object) -> None:
        raise KeyError("oops")

    monkeypatch.setattr("taskmq.app.open_store", broken)
    ran = taskmq("status", "--app", "shop")
    assert ran.code == 70
    assert ran.err == "taskmq: unexpected KeyError: 'oops' (--debug shows where)\n"


def test_migrate_uses_the_configured_app_unless_a_url_is_configured(
    taskmq: Taskmq, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (project / "site_app.py").write_text('from taskmq import App\napp = App("sqlite:///of-app.db")\n')
    (project / "pyproject.toml").write_text('[tool.taskmq]\napp = "site_app:app"\n')
    assert taskmq("migrate", "up").code == 0
    assert taskmq("migrate", "status", "--database", "sqlite:///of-app.db").code == 0
    monkeypatch.setenv("TASKMQ_DATABASE_URL", "sqlite:///of-server.db")
    assert taskmq("migrate", "status").code == 1


def test_migrate_sql_ignores_the_configured_app(taskmq: Taskmq, project: Path) -> None:
    (project / "pyproject.toml").write_text('[tool.taskmq]\napp = "missing:app"\n')
    assert taskmq("migrate", "sql").code == 0


def test_missing_package_is_reported_without_the_lazy_import() -> None:
    code = "import sys; sys.modules['jinja2'] = None; from taskmq.cli.main import main; main()"
    command = [sys.executable, "-c", code, "web", "--url", "memory://"]
    process = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert process.returncode == 2
    assert process.stderr.endswith(f"which is not installed: {how_to_install('web')}\n")
