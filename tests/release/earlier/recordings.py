"""Write the contents of a store to ``recordings/`` as text, and load them into an empty store.

A recording's first line is a comment with its *facts*: the time, the ids of named tasks, and what a server has
answered. Each further line is an SQL statement or a Redis command. Releases share most of their tables, so these are in
one file for each engine, where a comment before each statement names the releases that have it.
"""

import json
import re
import sqlite3
import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, urlsplit

import psycopg
import pymysql
import redis

from tests.release.earlier.shop import PADDING
from tests.support.mariadb_server import mariadb_server
from tests.support.servers import RedisServer
from tests.support.sql_servers import programs
from tests.unit.server.databases import database

FOLDER = Path(__file__).with_name("recordings")
STORES = ("sqlite", "redis", "postgresql", "mariadb")
PADDING_MARK = "<padding>"
Facts = dict[str, Any]


@contextmanager
def empty_store(store: str, folder: Path) -> Iterator[str]:
    """Yield the URL of a database without tables, or of a new Redis server."""
    if store != "redis":
        yield database(store, folder)
        return
    server = RedisServer()
    try:
        yield server.url()
    finally:
        server.stop()


def save(release: str, name: str, url: str, facts: Facts, folder: Path = FOLDER) -> None:
    """Write a store's contents as the recording with this name."""
    store = _store_of(url)
    definitions, lines = _DUMPS[store](url)
    path = _path(folder, release, name, store)
    path.parent.mkdir(parents=True, exist_ok=True)
    text = "".join(f"{line}\n" for line in (f"-- {json.dumps(facts)}", *lines))
    path.write_text(text.replace(PADDING, PADDING_MARK), encoding="utf-8")
    if definitions and name == "tasks":  # the other recordings of a release use the same tables
        _save_definitions(folder / f"{store}.sql", release, definitions)


def load(release: str, name: str, url: str, folder: Path = FOLDER) -> Facts:
    """Fill an empty store from a recording, and return its facts."""
    store = _store_of(url)
    text = _path(folder, release, name, store).read_text(encoding="utf-8").replace(PADDING_MARK, PADDING)
    header, *lines = text.removesuffix("\n").split("\n")
    if store == "redis":
        with _connect_redis(url) as client, client.pipeline(transaction=False) as pipeline:
            for line in lines:
                pipeline.execute_command(*(word.encode("latin-1") for word in json.loads(line)))
            pipeline.execute()
    else:
        definitions = _read_definitions(folder / f"{store}.sql")
        _execute(url, [*(statement for statement, releases in definitions if release in releases), *lines])
    return json.loads(header.removeprefix("-- "))


def _store_of(url: str) -> str:
    scheme = urlsplit(url).scheme
    return {"unix": "redis"}.get(scheme, scheme)


def _path(folder: Path, release: str, name: str, store: str) -> Path:
    return folder / release / f"{name}-{store}.{'txt' if store == 'redis' else 'sql'}"


# ── the definitions of tables and indexes ──


def _read_definitions(path: Path) -> list[tuple[str, list[str]]]:
    """Return each statement of an engine, with the releases that have it."""
    text = path.read_text(encoding="utf-8") if path.exists() else ""
    return [(statement, releases.split()) for releases, statement in re.findall(r"(?m)^-- (.*)\n(.*)$", text)]


def _save_definitions(path: Path, release: str, statements: list[str]) -> None:
    """Replace a release's definitions. Tables precede the statements that refer to them."""
    releases_by_statement = {
        statement: [name for name in releases if name != release] for statement, releases in _read_definitions(path)
    }
    for statement in statements:
        releases_by_statement.setdefault(statement, []).append(release)
    sections = (
        f"-- {' '.join(sorted(releases))}\n{statement}\n"
        for statement, releases in sorted(releases_by_statement.items(), key=lambda item: (_rank(item[0]), item[0]))
        if releases
    )
    path.write_text("".join(sections), encoding="utf-8")


def _rank(statement: str) -> int:
    if statement.startswith(("CREATE TABLE", "CREATE UNLOGGED TABLE", "CREATE SEQUENCE")):
        return 0
    return 2 if "FOREIGN KEY" in statement or statement.startswith("COMMENT") else 1


def _on_one_line(definition: str) -> str:
    return " ".join(re.sub(r"--.*", "", definition).split()).removesuffix(";") + ";"


# ── the engines ──


def _execute(url: str, statements: list[str]) -> None:
    """Run statements without checking foreign keys, because the rows are sorted by table."""
    store, script = _store_of(url), "\n".join(statements)
    if store == "sqlite":
        with closing(_connect_sqlite(url)) as connection:
            connection.executescript(f"PRAGMA synchronous=off; PRAGMA journal_mode=wal; BEGIN; {script} COMMIT;")
    elif store == "postgresql":
        with psycopg.connect(url) as connection:
            connection.execute(f"SET session_replication_role=replica; {script}".encode())
    else:
        with _connect_mariadb(url) as connection, connection.cursor() as cursor:
            for statement in ("SET foreign_key_checks=0, sql_mode='NO_AUTO_VALUE_ON_ZERO'", *statements):
                cursor.execute(statement)


def _connect_sqlite(url: str) -> sqlite3.Connection:
    return sqlite3.connect(urlsplit(url).path[1:])


def _connect_mariadb(url: str) -> Any:
    name = urlsplit(url).path[1:]
    return pymysql.connect(unix_socket=mariadb_server().socket, user="root", database=name, autocommit=True)


def _connect_redis(url: str) -> redis.Redis:
    return redis.Redis(unix_socket_path=urlsplit(url).path, protocol=2)


def _insert(table: str, columns: list[str], rows: list[str]) -> str:
    return f"INSERT INTO {table}({','.join(columns)}) VALUES {','.join(rows)};"


def _dump_sqlite(url: str) -> tuple[list[str], list[str]]:
    with closing(_connect_sqlite(url)) as connection:
        objects = connection.execute("SELECT type, name, sql FROM sqlite_schema WHERE sql NOTNULL ORDER BY name")
        definitions, statements = [], []
        for kind, name, definition in objects.fetchall():
            if not name.startswith("sqlite_"):
                definitions.append(_on_one_line(definition))
            if kind == "table" and not name.startswith("sqlite_stat"):
                columns = [f'"{row[1]}"' for row in connection.execute(f"PRAGMA table_info({name})")]
                query = f"SELECT {', '.join(f'quote({column})' for column in columns)} FROM {name}"
                if rows := [f"({','.join(row)})".replace("\n", "'||char(10)||'") for row in connection.execute(query)]:
                    statements.append(_insert(name, columns, rows))
        statements += [f"PRAGMA user_version={connection.execute('PRAGMA user_version').fetchone()[0]};"]
    return definitions, statements


def _dump_postgresql(url: str) -> tuple[list[str], list[str]]:
    schema = parse_qs(urlsplit(url).query)["options"][0].removeprefix("-csearch_path=")
    command = [programs() / "pg_dump", "--no-owner", "--rows-per-insert=10000", "--column-inserts", "-n", schema, url]
    dump = subprocess.run(command, capture_output=True, text=True, check=True).stdout.replace(f"{schema}.", "")
    definitions, statements = [], []
    for kind, text in re.findall(r"(?ms)^-- (?:Data for )?Name: .*?; Type: ([A-Z ]+);.*?^--\n(.*?)^--$", dump):
        if kind in ("TABLE DATA", "SEQUENCE SET"):
            statement = text.strip().replace("\n\t", "").replace("\n", "'||chr(10)||'")
            statements += [statement] if statement and not statement.endswith(", 1, false);") else []
        elif kind != "SCHEMA":
            definitions.append(_on_one_line(re.sub(r"(?m)^SET default_table.*", "", text)))
    return definitions, statements


def _dump_mariadb(url: str) -> tuple[list[str], list[str]]:
    definitions, statements = [], []
    with _connect_mariadb(url) as connection, connection.cursor() as cursor:
        cursor.execute("SHOW TABLES")
        for (table,) in sorted(cursor.fetchall()):
            cursor.execute(f"SHOW CREATE TABLE {table}")
            definition = _on_one_line(cursor.fetchone()[1])
            definitions.append(re.sub(r" AUTO_INCREMENT=\d+", "", definition))
            cursor.execute(f"SHOW COLUMNS FROM {table}")
            columns = [f"`{name}`" for name, *_, extra in cursor.fetchall() if "GENERATED" not in extra]
            cursor.execute(f"SELECT {','.join(columns)} FROM {table}")
            if rows := [f"({','.join(_mariadb_literal(cursor, value) for value in row)})" for row in cursor.fetchall()]:
                statements.append(_insert(table, columns, rows))
            if counter := re.search(r"AUTO_INCREMENT=\d+", definition):
                statements.append(f"ALTER TABLE {table} {counter[0]};")
    return definitions, statements


def _mariadb_literal(cursor: Any, value: object) -> str:
    if isinstance(value, bytes):
        if not value.isascii():
            return f"x'{value.hex()}'"
        value = value.decode()
    return cursor.mogrify("%s", [value]).replace('\\"', '"')


def _dump_redis(url: str) -> tuple[list[str], list[str]]:
    """Return commands instead of ``DUMP`` values, which only the same or a later version of a server can restore."""
    commands: list[list[Any]] = []
    with _connect_redis(url) as client:
        for key in sorted(client.keys()):
            match client.type(key):
                case b"string":
                    commands.append([b"SET", key, client.get(key)])
                case b"hash":
                    commands.append([b"HSET", key, *(word for item in client.hgetall(key).items() for word in item)])
                case b"list":
                    commands.append([b"RPUSH", key, *client.lrange(key, 0, -1)])
                case b"set":
                    commands.append([b"SADD", key, *sorted(client.smembers(key))])
                case b"zset":
                    items = client.zrange(key, 0, -1, withscores=True, score_cast_func=bytes)
                    commands.append([b"ZADD", key, *(word for member, score in items for word in (score, member))])
                case kind:
                    raise TypeError(f"cannot record the key {key!r} of the type {kind!r}: add that type here")
            if (lifetime := client.pttl(key)) > 0:
                commands.append([b"PEXPIRE", key, b"%d" % lifetime])
    return [], [json.dumps([word.decode("latin-1") for word in command], separators=(",", ":")) for command in commands]


_DUMPS = {"sqlite": _dump_sqlite, "postgresql": _dump_postgresql, "mariadb": _dump_mariadb, "redis": _dump_redis}
