"""The generated SQL file is current, and the stores work without SQLAlchemy."""

import subprocess
import sys
from pathlib import Path

import pytest

from taskmq._server.database import tables
from taskmq._stores.sql.schema.contents import read_contents
from taskmq._stores.sql.schema.scripts import read_script
from tests.stores.sql.make_schema import PATH, build_script
from tests.unit.server.databases import KINDS, database


def test_sql_file_matches_the_table_definitions() -> None:
    assert PATH.read_text() == build_script(), "run make schema after changing tables.py"


def test_server_knows_every_column_of_its_tables() -> None:
    statements = read_script(Path(tables.__file__).parent, "sqlite", "")
    names = {name for table in tables.metadata.tables.values() for name in (table.name, *map(str, table.columns))}
    assert names == set(read_contents("sqlite", statements).data)


WITHOUT = """
import sys
sys.modules["sqlalchemy"] = None  # importing it fails, as where it is not installed

from click.testing import CliRunner
from taskmq import App
from taskmq.cli.main import cli

url = sys.argv[1]
app = App(url)


@app.task
def double(n: int) -> int:
    return 2 * n


def taskmq(*words: str, code: int = 0) -> None:
    said = CliRunner().invoke(cli, [*words, "--url", url])
    assert said.exit_code == code, (words, said.output, said.exception)


def work() -> None:
    with app.worker():
        assert double.enqueue(4).result(timeout=30) == 8


if url.startswith("sqlite"):
    work()  # a new file needs no migration
taskmq("migrate", "status", code=1)
taskmq("migrate", "sql")
taskmq("migrate", "up")
taskmq("migrate", "status")
work()
taskmq("doctor")
app.close()
taskmq("migrate", "down", "--to", "2", "--yes")
taskmq("migrate", "down", "--to", "0", "--yes")
taskmq("migrate", "status", code=1)
"""


@pytest.mark.parametrize("kind", KINDS)
def test_nothing_but_the_server_needs_sqlalchemy(kind: str, tmp_path: Path) -> None:
    program = tmp_path / "without.py"
    program.write_text(WITHOUT)
    url = database(kind, tmp_path).removesuffix("?synchronous=off")  # the doctor would find it
    command = [sys.executable, str(program), url]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
