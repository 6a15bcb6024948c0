"""A forked process keeps its writes to a SQLite file, whenever its parent closes the file."""

from __future__ import annotations

import subprocess
import sys
import textwrap

import pytest

PRELUDE = '''
import os, sqlite3, sys
from taskmq import App
from taskmq.transport.sql.database import Database

kind, path = sys.argv[1:]
owner = (App if kind == "store" else Database)(f"sqlite:///{path}")

def write():
    if kind == "store":
        owner.ref("send").enqueue()
        list(owner.tasks())  # opens a read connection
    else:
        with owner.write() as connection:
            connection.exec_driver_sql("CREATE TABLE IF NOT EXISTS taskmq_tasks (id)")
            connection.exec_driver_sql("INSERT INTO taskmq_tasks VALUES (1)")

def crash():
    os._exit(0)

class Child:
    """A forked process that runs one of its steps for each call of ``step``. The last step ends the process."""

    def __init__(self, *steps):
        (commands, self.commands), (self.replies, replies) = os.pipe(), os.pipe()
        if os.fork() == 0:
            os.close(self.commands)
            for step in steps:
                os.read(commands, 1)
                step()
                os.write(replies, b".")
        os.close(replies)

    def step(self):
        os.write(self.commands, b".")
        if not os.read(self.replies, 1):
            assert os.wait()[1] == 0

write()
'''
COUNT = 'print(sqlite3.connect(path).execute("SELECT count(*) FROM taskmq_tasks").fetchone()[0])'


@pytest.fixture(params=["store", "state-database"])
def count_rows_after(request, tmp_path):
    """Return a function that runs a script after a first write, and then counts the stored rows."""

    def run(script):
        command = [sys.executable, "-c", PRELUDE + textwrap.dedent(script) + COUNT, request.param, tmp_path / "q.db"]
        process = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert (process.returncode, process.stderr) == (0, "")
        return int(process.stdout)

    return run


def test_child_keeps_writing_after_its_parent_has_closed_the_file(count_rows_after):
    script = """
        child = Child(write, write, crash)
        child.step()
        owner.close()
        child.step(), child.step()
    """
    assert count_rows_after(script) == 3


def test_children_that_start_after_the_parent_has_closed_the_file_keep_each_others_writes(count_rows_after):
    script = """
        children = [Child(write, crash), Child(write, crash)]
        owner.close()
        for child in children:
            child.step(), child.step()
    """
    assert count_rows_after(script) == 3


def test_child_that_never_used_the_file_keeps_the_log_of_a_crashed_process(count_rows_after):
    script = """
        idle_child, writing_child = Child(sys.exit), Child(write, crash)
        owner.close()
        writing_child.step(), writing_child.step()
        idle_child.step()
    """
    assert count_rows_after(script) == 2
