"""Every store shows what SQLite shows during a service's first year, with a new app for each step."""

import json
import shutil
import subprocess
import tempfile
import uuid
from functools import cache, partial
from pathlib import Path
from random import Random

import pytest

from taskmq import TaskMQError
from taskmq._stores.registry import open_schema
from tests.support.mariadb_server import mariadb_server
from tests.support.redis_cluster import redis_cluster
from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server, programs
from tests.support.work import require_starts
from tests.system.story import steps
from tests.system.story.service import CUSTOMERS, Location, Service
from tests.unit.server.kit import running

MIN_STARTS = 25
run = partial(subprocess.run, check=True, capture_output=True)


def new_name() -> str:
    return f"story{uuid.uuid4().hex}"


def create_sqlite(folder: Path | str) -> Location:
    return Location(f"sqlite:///{folder}/{new_name()}.db?synchronous=off")


def create_postgresql() -> Location:
    server, name = postgres_server(), new_name()
    server.execute(f"CREATE DATABASE {name}")
    open_schema(url := server.url(database=name)).up()

    def restore() -> None:
        backup = run([programs() / "pg_dump", "-Fc", url]).stdout
        run([programs() / "pg_restore", "--clean", "--if-exists", "-1", "-d", url], input=backup)

    return Location(url, restore=restore)


def create_mariadb() -> Location:
    server, name = mariadb_server(), new_name()
    server.execute(f"CREATE DATABASE {name}")
    open_schema(server.url(name)).up()

    def restore() -> None:
        client, dump = ("mysql", "mysqldump") if server.is_mysql else ("mariadb", "mariadb-dump")
        login = ["--no-defaults", f"--socket={server.socket}", "-uroot"]
        options = ["--single-transaction", "--hex-blob", *(["--set-gtid-purged=OFF"] if server.is_mysql else [])]
        run([shutil.which(client), *login, name], input=run([shutil.which(dump), *login, *options, name]).stdout)

    return Location(server.url(name), restore=restore)


@pytest.fixture
def store(request, tmp_path):
    """Yield a store's name, and a function that creates an empty one."""
    if request.param == "server":
        with running(tmp_path, request_rate=1e6, request_burst=1_000_000) as server:
            (credentials := tmp_path / "credentials.json").write_text(json.dumps({"format": 1, "token": server.token}))
            credentials.chmod(0o600)
            yield request.param, lambda: Location(server.url, str(credentials))
        return
    factories = {
        "redis": lambda: Location(redis_server().url(f"{new_name()}:")),
        "redis-cluster": lambda: Location(redis_cluster().url(f"{new_name()}:")),
        "postgresql": create_postgresql,
        "mariadb": create_mariadb,
    }
    yield request.param, factories[request.param]


def steps_of(seed: int) -> list[tuple[str, str]]:
    """Return the name and customer of each step. Seed 0 is the written sequence, and the others shuffle it."""
    story, random = [word.partition(":")[::2] for word in steps.STORY.split()], Random(seed)
    if seed:
        story = [(name, customer and random.choice(CUSTOMERS)) for name, customer in random.sample(story, len(story))]
    return [("configure_queues", ""), *story, ("finish", "")]


def play(service: Service, seed: int):
    """Yield the name of each step, and the facts after it."""
    for name, customer in steps_of(seed):
        if service.uses_server_subset and name in steps.NOT_ON_A_SERVER:
            continue
        with service.open():
            try:
                result = getattr(steps, name)(service, customer)
            except TaskMQError as error:
                result = f"{type(error).__name__}: {error}"
        with service.open():
            facts = service.observe() | {"result": service.normalize(result)}
        assert service.faults == [], f"after {name}:{customer}"
        yield f"{name}:{customer}", facts


@cache
def history_on_sqlite(seed: int, *, uses_server_subset: bool):
    with tempfile.TemporaryDirectory() as folder:
        return list(play(Service(partial(create_sqlite, folder), uses_server_subset=uses_server_subset), seed))


@pytest.mark.parametrize(
    ("store", "seed"),
    [("redis", 0), ("redis", 1), ("redis-cluster", 0), ("postgresql", 0), ("mariadb", 0), ("server", 0)],
    indirect=["store"],
)
def test_store_shows_what_sqlite_shows(store, seed):
    store_name, create_store = store
    service = Service(create_store, uses_server_subset=store_name == "server")
    expected_history = history_on_sqlite(seed, uses_server_subset=service.uses_server_subset)
    for number, (actual, expected) in enumerate(zip(play(service, seed), expected_history, strict=True)):
        assert actual[1] == expected[1], f"step {number}, {actual[0]}"
    require_starts(f"story, seed {seed}", store_name, len(service.completed_labels), MIN_STARTS)
