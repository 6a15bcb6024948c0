"""The commands that know the inbox."""

import sqlite3
from contextlib import closing
from dataclasses import astuple

import pytest


@pytest.mark.parametrize(
    ("arguments", "variables", "mark"),
    [
        ([], {}, "AUTOINCREMENT"),
        (["--database", "mariadb://db/shop"], {"TASKMQ_URL": "postgresql://db/shop"}, "ENGINE=InnoDB"),
        ([], {"TASKMQ_URL": "postgres://db/shop"}, "jsonb"),
        ([], {"TASKMQ_URL": "redis://db", "TASKMQ_INBOX_URL": "postgresql://db/shop"}, "jsonb"),
        (["--app", "shop:app"], {}, "ENGINE=InnoDB"),
        ([], {"TASKMQ_APP": "shop:app", "TASKMQ_URL": "redis://db"}, "ENGINE=InnoDB"),
    ],
)
def test_migrate_sql_prints_the_table_for_its_database(taskmq, project, monkeypatch, arguments, variables, mark):
    (project / "shop.py").write_text("import taskmq\napp = taskmq.App(inbox='a', inbox_url='mysql://db/shop')")
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    code, output, _ = astuple(taskmq("migrate", "sql", "--inbox", "shop_inbox", *arguments))
    assert (code, mark in output, "taskmq_tasks" in output) == (0, True, False)


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ([""], "is not a name of 1 to 63 bytes"),
        (["a", "--upgrade"], "cannot be combined"),
        (["a", "--database", "redis://:secret@db"], "an inbox cannot be in redis://:***@db"),
    ],
)
def test_migrate_sql_rejects_bad_input(taskmq, arguments, error):
    code, output, errors = astuple(taskmq("migrate", "sql", "--inbox", *arguments))
    assert (code, output) == (2, "")
    assert error in errors


def test_doctor_and_erase_cover_the_table(taskmq, shop, monkeypatch):
    monkeypatch.setenv("TASKMQ_INBOX", "shop_inbox")
    monkeypatch.setenv("TASKMQ_INBOX_URL", "sqlite:///rows.db")
    with closing(sqlite3.connect("rows.db", isolation_level=None)) as connection:
        connection.executescript(taskmq("migrate", "sql", "--inbox", "shop_inbox").out)
        connection.execute("INSERT INTO shop_inbox (handler, customer, error) VALUES ('h', 'acme', char(27) || 'bad')")
    code, output, _ = astuple(taskmq("doctor", "--app", "shop:app"))
    assert (code, "1 rejected row" in output, "\x1b" in output) == (1, True, False)
    erasure = taskmq("customer", "erase", "acme", "--yes", "--app", "shop:app")
    assert (erasure.code, erasure.lines[0]) == (0, "deleted 1 task and 0 schedules")


def test_customer_show_and_cancel_name_the_rows(taskmq, shop, monkeypatch):
    monkeypatch.setenv("TASKMQ_INBOX", "shop_inbox")
    monkeypatch.setenv("TASKMQ_INBOX_URL", "sqlite:///rows.db")
    cancel = ("customer", "cancel", "acme", "--yes", "--app", "shop:app")
    assert "the rows of the inbox are not included" in taskmq(*cancel).err
    with closing(sqlite3.connect("rows.db", isolation_level=None)) as connection:
        connection.executescript(taskmq("migrate", "sql", "--inbox", "shop_inbox").out)
        connection.execute("INSERT INTO shop_inbox (handler, customer, error) VALUES ('h', 'acme', char(27) || 'bad')")
        connection.execute("INSERT INTO shop_inbox (handler, customer) VALUES ('h', 'acme'), ('h', 'bolt')")
    code, output, _ = astuple(taskmq("customer", "show", "acme", "--app", "shop:app"))
    assert (code, "1 pending, 1 rejected" in output, "row 1 is rejected" in output) == (0, True, True)
    assert "\x1b" not in output
    assert "(not included: 2 in the inbox, whose rows stay" in taskmq(*cancel).out
