"""How a database gets from one schema to the next. Essay: steps that disturb nobody.

A database records its schema's version. A new one gets the newest schema at once; an older one goes up step by step.
Workers of the old version go on meanwhile, so a step only adds, and what it does must not hold a lock that others wait
for:

``tables``       new ones.
``statements``   quick changes of the catalogue, in one transaction with the new tables. They wait for their locks a
                 second at most – whoever waits behind a waiting ALTER TABLE stands still, too – and are tried again
                 when they did not get them.
``fills``        what the change needs in rows that are there already, a bounded number of them at a time and a
                 transaction each, along the primary key.
``alone``        what must not be in a transaction: CREATE INDEX CONCURRENTLY. Each may be run again: it names what it
                 makes IF NOT EXISTS, and what is left of a failed one is dropped first.

So a step may be interrupted anywhere and run again: a table, an index or a column that is there already is passed over.
The version is written at the end, when all is there that the new version needs.

A table or an index that nothing older needs is no step: versions that know it and versions that do not work side by
side, and may be started in any order. It has no number and is added where it is missing.

There are two plans: the store's (``plan.py``), and that of the tables that only a server uses
(``server/database/migrations.py``). Each keeps its versions in a table of its own.

Alembic was weighed and left out: what is needed of it is a version number and a list of statements; batches and
indexes that are built alone would be handwork in it too, and its environment, configuration and import (0.3 s) would
be needed in every installation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import Any, Protocol

from taskmq.errors import ConfigError
from taskmq.transport.base import SchemaStatus
from taskmq.transport.sql.schema.scripts import drops

LOCK = 1.0
"""Seconds that a change waits for a table, and everybody else behind it."""
TRIES = 60
OTHERS = (("taskmq_messages", "taskmq_jobs"), ("messages", "jobs", "idempotency", "leases", "workers"))
"""Tables of taskmq-py, on a server and in a file."""
PAGE = 1000
"""Rows that are filled in by one transaction: those who want them wait for some hundredths of a second."""


@dataclass(frozen=True, kw_only=True)
class Fill:
    """``UPDATE table SET assignments WHERE missing``, along ``key``, whose values ascend from above ``start``.

    What old workers add meanwhile must get its value from a default, a trigger or the reader.
    """

    table: str
    assignments: str
    missing: str
    key: str = "seq"
    start: int | str = 0

    def pages(self, ask: Callable[[str], Any]) -> Iterator[str]:
        """Conditions, each of a page of rows that are to be filled in. ``ask``: the first value of a question.

        What comes into the table meanwhile is left out, else this would never end.
        """
        after: int | str = self.start
        end = ask(f"SELECT max({self.key}) FROM {self.table}")
        while end is not None:
            rows = f"{self.key}>{_literal(after)} AND {self.key}<={_literal(end)}"
            page = f"SELECT {self.key} AS k FROM {self.table} WHERE {rows} ORDER BY {self.key} LIMIT {PAGE}"
            last = ask(f"SELECT max(k) FROM ({page}) page")
            if last is None:
                return
            yield f"{self.key}>{_literal(after)} AND {self.key}<={_literal(last)} AND {self.missing}"
            after = last


def _literal(value: int | str) -> str:
    return str(value) if isinstance(value, int) else f"'{value}'"  # ids and numbers, made by ourselves


@dataclass(frozen=True, kw_only=True)
class Step:
    """From the version before to ``version``. ``back`` undoes all but the new ``tables``, which go by themselves."""

    version: int
    title: str
    tables: tuple[str, ...] = ()
    statements: tuple[str, ...] = ()
    fills: tuple[Fill, ...] = ()
    alone: tuple[str, ...] = ()
    back: tuple[str, ...] = ()


@dataclass(frozen=True, kw_only=True)
class Plan:
    """All that is known of one line of schemas: the newest, whole, and the steps that lead there from older ones.

    ``book``    the table that keeps the version
    ``tables``  what makes each table of the newest schema, in the words of the engine
    ``begun``   writes a new database into the book; ``done`` and ``undone`` a step there and back
    ``added``   tables without a number
    ``indexes`` indexes without a number, and what makes each of them; the statements are run alone
    """

    book: str
    version: int
    tables: Mapping[str, tuple[str, ...]]
    begun: tuple[str, ...]
    done: Callable[[Step], str]
    undone: Callable[[Step], str]
    steps: tuple[Step, ...] = ()
    added: tuple[str, ...] = ()
    indexes: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    def make(self, tables: Iterable[str]) -> list[str]:
        """What makes these tables where they are missing."""
        return [statement for name in tables for statement in self.tables[name]]

    def above(self, version: int) -> list[Step]:
        """The steps from a version to the newest; raises ConfigError when they do not lead there."""
        steps = [step for step in self.steps if step.version > version]
        if [step.version for step in steps] != list(range(version + 1, self.version + 1)):
            raise ConfigError(
                f"there is no way from schema {version} to {self.version}: it is of a taskmq before its first release"
            )
        return steps


class MakePlan(Protocol):
    """A plan in the words of an engine. ``collation``: MySQL and MariaDB have two names for the one that is needed."""

    def __call__(self, engine: str, collation: str = "") -> Plan: ...


class MigrationBackend(Protocol):
    """What an engine does for the migrator, on one connection."""

    def lock(self) -> None:
        """Let no other migration into the database until the connection ends."""
        ...

    def ask(self, question: str) -> Any:
        """The first value of the answer; None: there is no row."""
        ...

    def lacks(self, names: Iterable[str]) -> list[str]:
        """Those of these tables or indexes that are not there."""
        ...

    def together(self, statements: Sequence[str]) -> None:
        """Run these in one transaction, patiently."""
        ...

    def fill(self, fill: Fill) -> None:
        """Fill in page by page, a transaction each."""
        ...

    def alone(self, statement: str) -> None:
        """Run this outside of a transaction."""
        ...


def refuse_others_tasks(backend: MigrationBackend) -> None:
    """Raise ConfigError where another task queue has its tables. Some would have the names of ours."""
    for tables in OTHERS:
        if not backend.lacks(tables):
            raise others_tasks(tables)


def others_tasks(tables: Sequence[str]) -> ConfigError:
    """The error for a database in which these tables are another program's."""
    return ConfigError(
        f"here are the tasks of another program (table{'s' * (len(tables) > 1)} {', '.join(tables)}), which this one "
        "cannot run: give taskmq a database, a schema or a file of its own"
    )


class Migrator:
    """Brings a database to the newest schema of a plan, or back. ``connect`` opens a connection for a verb."""

    def __init__(self, connect: Callable[[], AbstractContextManager[MigrationBackend]], plan: Plan) -> None:
        self._connect = connect
        self._plan = plan

    def status(self) -> SchemaStatus:
        """Which schema the database has, and which this version needs."""
        with self._connect() as backend:
            return self._look(backend)

    def _look(self, backend: MigrationBackend) -> SchemaStatus:
        plan = self._plan
        found = None if backend.lacks([plan.book]) else backend.ask(f"SELECT max(version) FROM {plan.book}")
        if found is None:
            steps = [f"create schema {plan.version}"]
        elif found > plan.version:
            steps = []
        else:
            steps = [f"{step.version}: {step.title}" for step in plan.above(found)]
            steps += [f"add table {name}" for name in backend.lacks(plan.added)]
            steps += [f"add index {name}" for name in backend.lacks(plan.indexes)]
        return SchemaStatus(found=found, needed=plan.version, steps=steps)

    def up(self) -> list[str]:
        """Do what ``status`` says is to be done; returns it. Nothing is done where nothing is to do."""
        plan = self._plan
        with self._connect() as backend:
            backend.lock()
            status = self._look(backend)
            if status.found is None:
                refuse_others_tasks(backend)
                backend.together(self.sql())
            elif status.found > plan.version:
                raise ConfigError(f"the database has schema {status.found}, made by a newer taskmq: upgrade taskmq")
            else:
                for step in plan.above(status.found):
                    self._take(backend, step)
                for name in backend.lacks(plan.added):
                    backend.together(plan.make([name]))
                for name in backend.lacks(plan.indexes):
                    for statement in plan.indexes[name]:
                        backend.alone(statement)
        return [*status.steps]

    def _take(self, backend: MigrationBackend, step: Step) -> None:
        backend.together([*self._plan.make(step.tables), *step.statements])
        for fill in step.fills:
            backend.fill(fill)
        for statement in step.alone:
            backend.alone(statement)
        backend.together([self._plan.done(step)])

    def down(self, to: int) -> None:
        """Undo the steps above this version, with all that is in their tables; 0 removes everything."""
        plan = self._plan
        with self._connect() as backend:
            backend.lock()
            if to == 0:
                backend.together(drops(plan.make(plan.tables)))
                return
            found = self._look(backend).found or 0
            for step in reversed(plan.steps):
                if to < step.version <= found:
                    backend.together([*step.back, *drops(plan.make(step.tables)), plan.undone(step)])

    def sql(self, found: int | None = None) -> list[str]:
        """The statements of ``up`` from this version (None: an empty database), for who runs them by other means."""
        plan = self._plan
        if found is None:
            return [*plan.make(plan.tables), *plan.begun]
        script = ["-- where they are missing:", *plan.make(plan.added)]
        if plan.indexes:
            script += ["-- where they are missing, outside of a transaction:"]
            script += [statement for statements in plan.indexes.values() for statement in statements]
        for step in plan.above(found):
            script += [f"-- {step.version}: {step.title}", *plan.make(step.tables), *step.statements]
            for fill in step.fills:
                script.append(f"-- along {fill.key}, some thousand rows at a time:")
                script.append(f"UPDATE {fill.table} SET {fill.assignments} WHERE {fill.missing}")
            for statement in step.alone:
                script += ["-- outside of a transaction:", statement]
            script.append(plan.done(step))
        return script
