"""The SQL files agree with the code that uses them, and the stores work without SQLAlchemy."""

import subprocess
import sys
from pathlib import Path

import pytest

from taskmq._server.database import tables
from taskmq._stores.sql import constants
from taskmq._stores.sql.id_ranges import SPARE_IDS
from taskmq._stores.sql.schema.contents import read_contents
from taskmq._stores.sql.schema.plan import store_plan
from taskmq._stores.sql.schema.scripts import read_script
from tests.unit.server.databases import KINDS, database


@pytest.mark.parametrize(
    ("engine", "name", "expression"),
    [
        ("sqlite", constants.STOPPED_INDEX, constants.STOPPED),
        ("sqlite", constants.AGING_INDEX, constants.ELIGIBLE_IN_AGING),
        ("sqlite", constants.LINE_INDEX, constants.UNPROMOTED),
        ("sqlite", constants.ORDER_INDEX, constants.UNPROMOTED_IN_ORDER_ON_SQLITE),
        ("sqlite", constants.STEP_INDEX, constants.WAITING_IN_ORDER),
        ("sqlite", "due_period", constants.DUE_PERIOD),
        ("sqlite", "due_customer", constants.DUE_CUSTOMER),
        ("postgresql", constants.LINE_INDEX, f"{constants.DUE_PERIOD}, {constants.DUE_CUSTOMER}"),
        ("postgresql", constants.LINE_INDEX, constants.UNPROMOTED),
        ("postgresql", constants.ORDER_INDEX, constants.UNPROMOTED_IN_ORDER),
        ("postgresql", "taskmq_flow_seq", f"START WITH {SPARE_IDS + 1}"),
    ],
)
def test_schema_has_the_expressions_that_statements_use(engine: str, name: str, expression: str) -> None:
    """A planner uses a partial index only for a statement that has its condition."""
    lines = "\n".join(statement for table in store_plan(engine).tables.values() for statement in table).splitlines()
    assert any(f" {name} " in line and expression in line for line in lines)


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
