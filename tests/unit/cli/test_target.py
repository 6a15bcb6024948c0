"""How a command selects its app and store, and the errors when none is configured."""

import os
from pathlib import Path

import pytest

from tests.unit.cli.project import Taskmq

GIVEN_APP, GIVEN_URL = ("--app", "given:app"), ("--url", "sqlite:///given_url.db")


@pytest.fixture
def apps(project: Path) -> None:
    """Create apps that are named after the setting that selects them, each with a separate database."""
    for place in ("given", "environment", "project"):
        source = f'from taskmq import App\napp = App("sqlite:///{place}_app.db")\n@app.task(name="h")\ndef h(): ...\n'
        (project / f"{place}.py").write_text(source)


def name_in(source: str, setting: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the environment or the project name an app or a URL."""
    value = f"{source}:app" if setting == "app" else f"sqlite:///{source}_url.db"
    if source == "environment":
        monkeypatch.setenv(f"TASKMQ_{setting.upper()}", value)
    else:
        with Path("pyproject.toml").open("a") as file:
            if not file.tell():
                file.write("[tool.taskmq]\n")
            file.write(f'{setting} = "{value}"\n')


@pytest.mark.parametrize(
    ("sources", "arguments", "used"),
    [
        ([], (), "taskmq"),
        (["project url"], (), "project_url"),
        (["environment url", "project url"], (), "environment_url"),
        (["project app", "project url"], (), "project_app"),
        (["project app", "environment url"], (), "project_app"),
        (["environment app", "environment url", "project app", "project url"], (), "environment_app"),
        (["environment app", "project app"], GIVEN_APP, "given_app"),
        (["environment app", "environment url", "project app"], GIVEN_URL, "given_url"),
    ],
)
def test_arguments_override_environment_and_pyproject(
    taskmq: Taskmq,
    apps: None,
    monkeypatch: pytest.MonkeyPatch,
    sources: list[str],
    arguments: tuple[str, ...],
    used: str,
) -> None:
    """Words go before the environment, that before pyproject.toml; an app before a URL, which only --url overrules."""
    for place_and_what in sources:
        name_in(*place_and_what.split(), monkeypatch)
    assert taskmq("enqueue", "h", *arguments).code == 0
    assert [name for name in os.listdir() if name.endswith(".db")] == [f"{used}.db"]
    assert len(taskmq("task", "list", *arguments, "--json").json) == 1


def test_a_namespace_is_a_separate_store(taskmq: Taskmq, project: Path) -> None:
    taskmq("enqueue", "h", "--namespace", "a")
    assert len(taskmq("task", "list", "--namespace", "a", "--json").json) == 1
    assert taskmq("task", "list", "--json").json == []


def test_the_working_directory_is_on_the_path(taskmq: Taskmq, project: Path) -> None:
    (project / "pkg").mkdir()
    (project / "pkg" / "__init__.py").write_text("")
    (project / "pkg" / "tasks.py").write_text(
        'from taskmq import App\nclass Apps:\n    main = App("sqlite:///x.db")\n@Apps.main.task\ndef f(): ...\n'
    )
    assert taskmq("enqueue", "pkg.tasks.f", "--app", "pkg.tasks:Apps.main").code == 0


def test_read_only_command_does_not_create_database(taskmq: Taskmq, project: Path) -> None:
    ran = taskmq("status")
    assert (ran.code, ran.out) == (2, "")
    assert "there is no taskmq.db in" in ran.err
    assert "--url" in ran.err
    assert not os.listdir()


BROKEN = {
    "raises.py": "1 / 0",
    "imports.py": "import nosuchlibrary",
    "syntax.py": "def",
    "empty.py": "",
    "other.py": "from taskmq import App\ntasks = App('memory://')\nx = 1",
}


@pytest.mark.parametrize(
    ("app", "expected_error"),
    [
        ("nosuch:app", "no module 'nosuch' for the app 'nosuch:app'"),
        ("raises:app", "the app's module raises fails to import: ZeroDivisionError"),
        ("imports:app", "No module named 'nosuchlibrary'"),
        ("syntax:app", "SyntaxError"),
        ("empty:app", "module empty has no App named 'app' nor any other App"),
        ("other:app", "module other has no App named 'app'; it has other:tasks"),
        ("other:x", "module other has no App named 'x'; it has other:tasks"),
        (":app", "write module:name"),
        (".x:app", "write module:name"),
    ],
)
def test_unusable_app_prints_one_line_error(taskmq: Taskmq, project: Path, app: str, expected_error: str) -> None:
    for name, source in BROKEN.items():
        (project / name).write_text(source)
    for arguments in (("status",), ("enqueue", "h"), ("worker",)):
        ran = taskmq(*arguments, "--app", app)
        assert (ran.code, ran.out) == (2, "")
        assert expected_error in ran.err
        assert ran.err.count("\n") == 1


def test_debug_shows_the_traceback(taskmq: Taskmq, project: Path) -> None:
    (project / "raises.py").write_text("1 / 0")
    for arguments in (("--debug", "status"), ("status", "--debug")):
        ran = taskmq(*arguments, "--app", "raises")
        assert ran.err.startswith("Traceback")
        assert ran.err.splitlines()[-1].startswith("taskmq: the app's module raises fails to import")


@pytest.mark.parametrize(
    ("text", "expected_error"),
    [
        ("[tool.taskmq\n", "pyproject.toml cannot be read"),
        ("[tool.taskmq]\napp = 3\n", "[tool.taskmq] app"),
        ("[tool]\ntaskmq = 3\n", "pyproject.toml cannot be read"),
    ],
)
def test_invalid_pyproject_is_reported(taskmq: Taskmq, project: Path, text: str, expected_error: str) -> None:
    (project / "pyproject.toml").write_text(text)
    ran = taskmq("status")
    assert ran.code == 2
    assert expected_error in ran.err


@pytest.mark.parametrize(
    ("code", "url", "expected_error"),
    [
        (2, "nonsense", "is not a store's URL"),
        (2, "ftp://x", "the scheme must be one of"),
        (2, "sqlite:///notes.txt", "not a SQLite database"),
        (2, "sqlite:////proc/nowhere/x.db", "/proc/nowhere"),
    ],
)
def test_unusable_url_prints_one_line_error(
    taskmq: Taskmq, project: Path, code: int, url: str, expected_error: str
) -> None:
    (project / "notes.txt").write_text("Dear diary, " * 100)
    for arguments in (("status",), ("enqueue", "h")):
        ran = taskmq(*arguments, "--url", url)
        assert (ran.code, ran.out) == (code, "")
        assert expected_error in ran.err
        assert ran.err.count("\n") == 1


def test_new_database_path_is_reported(taskmq: Taskmq, project: Path) -> None:
    first, second_run = (taskmq("status", "--url", "sqlite:///typo.db") for _ in range(2))
    assert (first.code, first.err) == (0, f"taskmq: {project / 'typo.db'} is new: there was no such file\n")
    assert (second_run.code, second_run.err) == (0, "")
