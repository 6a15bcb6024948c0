"""The incident ``inbox``: a trigger inserts rows, while workers die during their conversion and the database restarts.

Writers commit late or roll back. Each committed version of a document must become one task, in sequence.
"""

import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from functools import partial
from random import Random
from threading import Event

from taskmq import TaskMQError
from taskmq._app.inbox.connections import Connection, connection_to, engine_of
from taskmq._app.inbox.schema import create_statements
from tests.support.sql_servers import PostgresServer
from tests.system.torture.checker import Verdict
from tests.system.torture.rig import DidNotHappen, wait_for
from tests.system.torture.stores import Place, Restart
lazy from tests.system.torture.incidents import Deployment

TABLE = "torture_inbox"
DOCUMENTS, CUSTOMERS, WRITERS, WORKERS = 24, 4, 6, 4
DEATHS_PER_PHASE = 4
FINISH_TIMEOUT = 90.0
_INSERT = (
    f"INSERT INTO {TABLE} (handler, arguments, customer) "
    "VALUES ('edit', {}(NEW.id, NEW.version, NEW.is_doomed), NEW.customer)"
)
_FUNCTION_BODY = f"BEGIN {_INSERT.format('jsonb_build_array')}; RETURN NULL; END"
_TRIGGER = "CREATE TRIGGER edited AFTER UPDATE ON torture_documents FOR EACH ROW"
_TRIGGERS = {
    "postgresql": [
        f"CREATE OR REPLACE FUNCTION edited() RETURNS trigger LANGUAGE plpgsql AS $$ {_FUNCTION_BODY} $$",
        f"{_TRIGGER} EXECUTE FUNCTION edited()",
    ],
    "mysql": [f"{_TRIGGER} {_INSERT.format('json_array')}"],
    "sqlite": [f"{_TRIGGER} BEGIN {_INSERT.format('json_array')}; END"],
}


class _Rollback(Exception):
    """Ends a transaction without its row."""


@contextmanager
def _database(place: Place) -> Iterator[tuple[str, Restart | None]]:
    """Yield the URL of the inbox's database, and the means to restart it. Redis gets a PostgreSQL server."""
    if engine_of(place.url):
        yield place.url, place.restart
        return
    server = PostgresServer()
    try:
        yield server.url(), Restart(partial(server.halt, crash=True), server.start)
    finally:
        server.stop()


def _create_tables(connection: Connection) -> None:
    for statement in (
        f"DROP TABLE IF EXISTS {TABLE}",
        "DROP TABLE IF EXISTS torture_documents",
        *create_statements(connection.engine, TABLE),
        "CREATE TABLE torture_documents (id int PRIMARY KEY, customer text, version int, is_doomed int)",
        *(f"INSERT INTO torture_documents VALUES ({n}, 'c{n % CUSTOMERS}', 0, 0)" for n in range(DOCUMENTS)),
        *_TRIGGERS[connection.engine],
    ):
        connection.query(statement.replace("%", "%%"))


def _write(url: str, stopped: Event, seed: int) -> None:
    random = Random(seed)
    with closing(connection_to(url)) as connection:
        while not stopped.wait(0.03):
            is_doomed = random.random() < 0.2
            with suppress(_Rollback, TaskMQError), connection.transaction():
                connection.query(
                    "UPDATE torture_documents SET version = version + 1, is_doomed = %s WHERE id = %s",
                    [int(is_doomed), random.randrange(DOCUMENTS)],
                )
                if random.random() < 0.1:  # rows with greater ids commit meanwhile, except on SQLite
                    time.sleep(0.02 if connection.engine == "sqlite" else 0.3)
                if is_doomed:
                    raise _Rollback


def inbox(deployment: Deployment) -> Verdict:
    """Convert the rows of a trigger while workers die, before and after each restart."""
    deployment.app.store  # noqa: B018  # creates a SQLite file
    with _database(deployment.place) as (url, restart), closing(connection_to(url)) as connection:
        _create_tables(connection)
        start_worker = partial(deployment.start_worker, TASKMQ_INBOX=TABLE, TASKMQ_INBOX_URL=url)
        restarts = [restart] if url == deployment.place.url else [restart, deployment.place.restart]
        stopped = Event()

        def has_deaths(count: int) -> bool:
            for _ in range(WORKERS - sum(worker.poll() is None for worker in deployment.workers)):
                start_worker(INCIDENT_FATAL_DELETION=str(4 + len(deployment.workers) % 4))
            return len(deployment.events("death")) >= count

        with ThreadPoolExecutor(WRITERS) as pool:
            writers = [pool.submit(_write, url, stopped, seed) for seed in range(WRITERS)]
            try:
                for fault in (*filter(None, restarts), None):
                    count = len(deployment.events("death")) + DEATHS_PER_PHASE
                    wait_for(partial(has_deaths, count), "too few workers died during a conversion", 120, 0.1)
                    if fault is not None:
                        fault()
            finally:
                stopped.set()
        for writer in writers:
            writer.result()
        connection.close()
        versions = dict(connection.query("SELECT id, version FROM torture_documents"))
        if not all(versions.values()):
            raise DidNotHappen("a document was never changed")
        start_worker()

        def has_finished() -> bool:
            is_converted = not connection.query(f"SELECT id FROM {TABLE} LIMIT 1")
            return is_converted and all(task.state.terminal for task in deployment.app.tasks())

        with suppress(DidNotHappen):  # the verdict names what is missing
            wait_for(has_finished, "", FINISH_TIMEOUT, 0.5)
    return judge(deployment.events("edit"), versions)


def judge(events: list[list[str]], versions: dict[int, int]) -> Verdict:
    """Compare the handler's calls with each document's last committed version. A killed attempt may run again."""
    verdict = Verdict(enqueued=sum(versions.values()), runs=len(events))
    deliveries: defaultdict[int, dict[int, list[tuple[str, str]]]] = defaultdict(dict)
    for document, version, is_doomed, task_id, epoch in events:
        if int(is_doomed):
            verdict.repeated.append(f"the rolled-back version {version} of document {document} has run")
        else:
            deliveries[int(document)].setdefault(int(version), []).append((task_id, epoch))
    for number, last_version in versions.items():
        started = deliveries[number]
        verdict.lost += [f"version {n} of document {number}" for n in range(1, last_version + 1) if n not in started]
        verdict.repeated += [
            f"version {n} of document {number} has several tasks: {runs}"
            for n, runs in started.items()
            if len({task_id for task_id, _ in runs}) > 1 or max(Counter(runs).values()) > 1
        ]
        if list(started) != sorted(started):
            verdict.disordered.append(f"the versions of document {number} started as {list(started)}")
    return verdict
