"""Insert hundreds of thousands of tasks with single statements, because enqueueing them would take minutes."""

import sqlite3
from collections.abc import Sequence
from contextlib import closing
from hashlib import md5
from typing import Any

from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._stores.base import Enqueue
from taskmq._stores.registry import open_store
from taskmq._stores.sql.constants import COUNT_READY, READY, SUCCEEDED
from tests.support.mariadb_server import MariadbServer
from tests.support.sql_servers import PostgresServer

Server = PostgresServer | MariadbServer


class SqliteFile:
    """A SQLite file with the interface that the fill functions need from a database server."""

    def __init__(self, path: str) -> None:
        self._path = path

    def url(self, schema: str = "", **parameters: str) -> str:
        """A URL for it."""
        return f"sqlite:///{self._path}?{'&'.join(f'{name}={value}' for name, value in parameters.items())}"

    def numbers(self, count: int) -> str:
        """A table ``s`` with the numbers ``n`` from 1."""
        return f"(WITH RECURSIVE s(n) AS (SELECT 1 UNION ALL SELECT n+1 FROM s WHERE n<{count}) SELECT n FROM s) s"

    def execute(self, statement: str, schema: str = "") -> list[tuple[Any, ...]]:
        """Run a statement; its rows, if it has any."""
        with closing(sqlite3.connect(self._path)) as connection, connection:
            connection.create_function("md5", 1, lambda text: md5(text.encode()).hexdigest(), deterministic=True)
            connection.create_function("concat", -1, lambda *parts: "".join(map(str, parts)), deterministic=True)
            return connection.execute(statement).fetchall()


_TASKS = f"""
INSERT INTO taskmq_tasks(seq, id, queue_id, state, lane, priority, available_at, max_attempts, created_at, handler,
  handler_id, body, code)
SELECT {{first}}+n, md5(concat('{{queue}}', {{first}}+n)), q.queue_id, {READY}, {{lane}}, 0, 1, 3, 1, h.name,
  h.handler_id, '{{{{}}}}', {{code}}
FROM {{numbers}} JOIN taskmq_queues q ON q.name='{{queue}}'
  JOIN taskmq_handlers h ON h.queue_id=q.queue_id AND h.name={{handler}} AND h.keyed=0
"""
_WORKFLOWS = """
INSERT INTO taskmq_flows(flow_id, queue_id, code, h1, h2, hseq, hhandler, k2, k3, tag, elig)
SELECT seq, queue_id, code, s1, s2, seq, handler_id, seq, 0, seq, 1 FROM taskmq_tasks
WHERE code IS NOT NULL AND seq>{first} AND seq<={last}
"""
_PARTITION_HANDLERS = """
UPDATE taskmq_queues SET flows=flows+{count}, j={last}, v=0 WHERE name='{queue}'
"""
_COUNTS = f"""
INSERT INTO taskmq_count_deltas(handler_id, kind, priority, slot, n)
SELECT handler_id, {COUNT_READY}, 0, 0, count(*) FROM taskmq_tasks WHERE seq>{{first}} AND seq<={{last}} GROUP BY 1
"""
_HISTORY = f"""
INSERT INTO taskmq_history(id, queue_id, state, seq, priority, aging_us, available_at, epoch, attempts, max_attempts,
  replays, created_at, finished_at, delete_at, handler, handler_id, body, idem_key, key_mode)
SELECT md5(concat('ended', n)), q.queue_id, {SUCCEEDED}, n, 0, 0, 1, 1, 1, 3, 0, 1, 1, {{delete_at}}+n, h.name,
  h.handler_id, '{{{{}}}}', concat('key', n), 0
FROM {{numbers}} JOIN taskmq_queues q ON q.name='{{queue}}' JOIN taskmq_handlers h USING (queue_id) WHERE h.keyed=0
"""
_KEYS = """
INSERT INTO taskmq_keys(queue_id, idem_key, task_id, digest, expires_at)
SELECT queue_id, {prefix}, {task}, '', {expires} FROM {numbers} JOIN taskmq_queues q ON q.name='{queue}'
"""
_QUEUES = """
INSERT INTO taskmq_queues(namespace, name, has_inherited) SELECT 'default', concat('{prefix}', s.n-1), 1 FROM {numbers}
"""
_OF_EACH = "taskmq_queues q JOIN taskmq_handlers h ON h.queue_id=q.queue_id WHERE q.name LIKE '{prefix}%'"
_EACH_KNOWS = """
INSERT INTO taskmq_handlers(queue_id, name, version, keyed)
SELECT queue_id, 'h', '', 0 FROM taskmq_queues WHERE name LIKE '{prefix}%'
"""
_EACH_WAITING = f"""
INSERT INTO taskmq_tasks(seq, id, queue_id, state, lane, priority, available_at, max_attempts, created_at, handler,
  handler_id, body)
SELECT {{first}}+s.n*{{stride}}+h.handler_id, md5(concat('waiting-{{prefix}}-', s.n*{{stride}}+h.handler_id)),
  q.queue_id, {READY}, -h.handler_id, 0, 1, 3, 1, h.name, h.handler_id, '{{{{}}}}'
FROM {{numbers}} CROSS JOIN {_OF_EACH}
"""
_EACH_COUNTED = f"INSERT INTO taskmq_counts SELECT h.handler_id, {COUNT_READY}, 0, {{count}} FROM {_OF_EACH}"
_EACH_ENDED = f"""
INSERT INTO taskmq_history(id, queue_id, state, seq, priority, aging_us, available_at, epoch, attempts, max_attempts,
  replays, created_at, finished_at, delete_at, handler, handler_id, body)
SELECT md5(concat('ended-{{prefix}}-', s.n*{{stride}}+h.handler_id)), q.queue_id, {SUCCEEDED}, s.n, 0, 0, 1, 1, 1, 3,
  0, 1, 1, {1 << 60}, h.name, h.handler_id, '{{{{}}}}' FROM {{numbers}} CROSS JOIN {_OF_EACH}
"""


def register(server: Server, schema: str, queue: str, handlers: Sequence[str]) -> None:
    """Make the queue know the handlers, as one enqueued task of each does; they are cancelled again."""
    with closing(open_store(server.url(schema))) as store:
        for name in handlers:
            task = Message(id=new_id(), queue=queue, handler=name, body=encode(Envelope()))
            store.enqueue(Enqueue(messages=[task]))
            store.cancel([task.id])


def fill_tasks(
    server: Server, schema: str, queue: str, count: int, handlers: Sequence[str] = ("h",), *, partitioned: bool = False
) -> None:
    """Insert ready tasks, cycling through the handlers. With ``partitioned``, each has its own ordered partition."""
    register(server, schema, queue, handlers)
    ((first,),) = server.execute("SELECT coalesce(max(seq), 0)+100000 FROM taskmq_tasks", schema)
    whose = " ".join(f"WHEN {number} THEN '{name}'" for number, name in enumerate(handlers))
    at = {"queue": queue, "first": first, "last": first + count, "count": count, "numbers": server.numbers(count)}
    tasks = _TASKS.format(
        **at,
        lane=f"{first}+n" if partitioned else "-h.handler_id",
        code=f"concat('!', {first}+n)" if partitioned else "NULL",
        handler=f"CASE n%{len(handlers)} {whose} END",
    )
    server.execute(tasks, schema)
    if partitioned:
        server.execute(_WORKFLOWS.format(**at), schema)
        server.execute(_PARTITION_HANDLERS.format(**at), schema)
    server.execute(_COUNTS.format(**at), schema)
    _advance_sequence(server, schema, first + count)


def _advance_sequence(server: Server, schema: str, seq: int) -> None:
    if isinstance(server, MariadbServer):
        server.execute(f"ALTER TABLE taskmq_seqs AUTO_INCREMENT={seq + 1}", schema)
    else:
        server.execute(f"SELECT setval('taskmq_seq', {seq})", schema)


def fill_history(server: Server, schema: str, queue: str, count: int, delete_at: int) -> None:
    """Insert finished tasks with keys. Their retention ends at ``delete_at`` and at successive times."""
    register(server, schema, queue, ("h",))
    at = {"queue": queue, "numbers": server.numbers(count)}
    server.execute(_HISTORY.format(**at, delete_at=delete_at), schema)
    keys = {"prefix": "concat('key', n)", "task": "md5(concat('ended', n))", "expires": "NULL"}
    server.execute(_KEYS.format(**at, **keys), schema)


def fill_keys(server: Server, schema: str, queue: str, count: int, expires_at: int) -> None:
    """Insert keys that have a TTL and whose tasks are deleted."""
    keys = {"prefix": "concat('own', n)", "task": "md5(concat('gone', n))", "expires": f"{expires_at}+n"}
    server.execute(_KEYS.format(queue=queue, numbers=server.numbers(count), **keys), schema)


def fill_queues(
    server: Server | SqliteFile, schema: str, prefix: str, queues: int, waiting: int, ended: int = 0
) -> list[str]:
    """Create queues named with ``prefix``, fill each with plain tasks, and return their names."""
    names = [f"{prefix}{number}" for number in range(queues)]
    if not names:  # MariaDB counts down to 0
        return names
    with closing(open_store(server.url(schema))):  # which makes the tables of a file
        server.execute(_QUEUES.format(prefix=prefix, numbers=server.numbers(queues)), schema)
    server.execute(_EACH_KNOWS.format(prefix=prefix), schema)
    ((stride,),) = server.execute("SELECT max(handler_id)+1 FROM taskmq_handlers", schema)
    ((first,),) = server.execute("SELECT coalesce(max(seq), 0) FROM taskmq_tasks", schema)
    at = {"prefix": prefix, "stride": stride, "first": first}
    if waiting:
        server.execute(_EACH_WAITING.format(**at, numbers=server.numbers(waiting)), schema)
        server.execute(_EACH_COUNTED.format(**at, count=waiting), schema)
    if ended:
        server.execute(_EACH_ENDED.format(**at, numbers=server.numbers(ended)), schema)
    if not isinstance(server, SqliteFile):
        _advance_sequence(server, schema, first + (waiting + 1) * stride)
    return names
