"""Every store derives from ``Store``, and implements each method of the facts that it declares."""

import ast
import inspect
import re
from dataclasses import fields
from pathlib import Path

import pytest

import taskmq
from taskmq import App, Limit
from taskmq._stores.amqp.stateful_store import StatefulAmqpStore
from taskmq._stores.amqp.store import AmqpStore
from taskmq._stores.base import Store
from taskmq._stores.facts import Facts
from taskmq._stores.redis.cluster.store import RedisClusterStore
from taskmq._stores.redis.store import RedisStore
from taskmq._stores.registry import describe_store, open_store
from taskmq._stores.sql.store import SqlStore
from taskmq.client.store import ServerStore
from taskmq.errors import ConfigError, InvalidArgument
from taskmq.testing import Sandbox

CLASSES = {
    "postgresql://db/shop": SqlStore,
    "redis://cache": RedisStore,
    "rediss+sentinel://cache/main": RedisStore,
    "redis://cache?cluster=1": RedisClusterStore,
    "https://tasks.example": ServerStore,
    "amqp://broker": AmqpStore,
    "amqp://broker?state=sqlite:///state.db": StatefulAmqpStore,
}


def methods_by_fact():
    """Return the methods in the sections of ``Store`` whose titles begin with the name of a fact."""
    methods = {field.name: [] for field in fields(Facts)}
    for title, section in re.findall(r"# ── (\w+)(.*?)(?=# ── |\Z)", inspect.getsource(Store), re.DOTALL):
        if title in methods:
            methods[title] += re.findall(r"^    (?:async )?def (\w+)", section, re.MULTILINE)
    return methods


@pytest.mark.parametrize("store_class", dict.fromkeys(CLASSES.values()))
def test_store_overrides_exactly_the_methods_of_its_facts(store_class):
    assert inspect.isabstract(store_class) is False
    assert sum(map(len, methods_by_fact().values())) > 60
    for fact, names in methods_by_fact().items():
        overridden = [name for name in names if getattr(store_class, name) is not getattr(Store, name)]
        assert overridden == (names if getattr(store_class.facts, fact) else []), fact


@pytest.mark.parametrize("url", CLASSES)
def test_url_has_the_facts_of_its_store(url):
    assert (describe_store(url) or ("", SqlStore.facts))[1] == CLASSES[url].facts


def test_no_caller_asks_whether_a_store_has_a_method():
    package = Path(taskmq.__file__).parent
    questions = [
        f"{path.relative_to(package)}:{node.lineno}"
        for path in package.rglob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Call)
        and (ast.unparse(node.func), len(node.args)) in (("hasattr", 2), ("getattr", 3))
        and ast.unparse(node.args[0]).endswith("store")
    ]
    assert questions == []


def test_unknown_scheme_is_rejected_with_the_known_ones():
    with pytest.raises(ConfigError, match=r"nats://queue.*must be one of sqlite://"):
        open_store("nats://queue")


@pytest.mark.parametrize(
    ("url", "options", "problem"),
    [
        ("redis://cache", {"connection": object()}, "redis cannot join your transaction: insert a row into an inbox"),
        ("https://tasks.example", {"limit": Limit("llm", budget="1/s")}, "server does not support Limit"),
        ("amqp://broker", {"partition": "acme", "ordered_by": "7"}, "amqp does not support partition together"),
        ("amqp://broker", {"ordered_by": "7"}, "a failed task cannot hold its order"),
    ],
)
def test_sandbox_rejects_what_the_real_store_would(url, options, problem):
    app = App(url)
    send = app.task(lambda: None, name="send")
    with Sandbox(app) as sandbox:
        with pytest.raises(InvalidArgument, match=problem):
            send.using(**options).enqueue()
        send.enqueue()
        assert len(sandbox.enqueued()) == 1
