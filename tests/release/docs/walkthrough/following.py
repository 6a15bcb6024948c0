"""Follow a page in a test, with real servers in place of those that the page names."""

from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

from tests.release.docs.walkthrough.parsing import Action
from tests.release.docs.walkthrough.reader import Reader
from tests.support.node import install_node_packages
from tests.support.rabbitmq_server import rabbitmq_server
from tests.support.sql_servers import postgres_server


def create_empty_schema(name: str = "manual") -> str:
    postgres_server().execute(f"DROP SCHEMA IF EXISTS {name} CASCADE; CREATE SCHEMA {name}")
    return postgres_server().url(name)


SERVERS = {
    "inbox.md": {"postgresql://localhost/shop": lambda: create_empty_schema("manual_inbox")},
    "rabbitmq.md": {"amqp://guest:guest@localhost/": lambda: rabbitmq_server().url()},
    "sql.md": {"postgresql://shop:secret@db.example/shop": create_empty_schema},
}
"""For the pages that need a server, a function that returns the real URL for the one on the page."""
NODE_PACKAGES = {"inbox.md": "pg@8"}


def follow_page(name: str, actions: Iterable[Action], tmp_path: Path, namespace: str = "manual") -> None:
    """Perform the actions of a page, and raise AssertionError at the first output that differs."""
    replacements = {url: start_server() for url, start_server in SERVERS.get(name, {}).items()}
    if package := NODE_PACKAGES.get(name):
        install_node_packages(tmp_path, package)
    with closing(Reader(tmp_path, replacements=replacements)) as reader:
        if replacements:
            reader.environment["TASKMQ_NAMESPACE"] = namespace  # other tests share the server
        for action in actions:
            output = reader.perform(action)
            assert output is None, f"{action.source}\nThe page shows:\n{action.output}\nThe output is:\n{output}"
