"""A component does not start if a library lacks a name that it overrides or assigns."""

import runpy
import socket
from functools import partial
from pkgutil import resolve_name

import pytest

from taskmq.errors import ConfigError

HTTP = "uvicorn.protocols.http.httptools_impl:HttpToolsProtocol"
WEBSOCKET = "uvicorn.protocols.websockets.websockets_sansio_impl:WebSocketsSansIOProtocol"
MYSQL = "pymysql.connections:Connection"


def start_server(module, folder):
    settings = module.Settings(database_url=f"sqlite:///{folder}/server.db", http_addr="127.0.0.1:0")
    application = module.Application(settings)
    with module.bind(settings) as listener:
        module.Server(module.uvicorn_config(application, settings), application).run([listener])


def start_dashboard(module, folder):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        module.serve(None, listener, "", None, None, on_start=print)


def import_again(module, folder):
    runpy.run_path(module.__file__)


COMPONENTS = {
    "_server.run": start_server,
    "web.server": start_dashboard,
    "client.connection": import_again,
    "_stores.amqp.frames": import_again,
    "_stores.sql.mysql.drivers": lambda module, _: (module.PyMysql(), module._aiomysql_cursor.__wrapped__()),
    "_stores.sql.database": lambda module, folder: module.Database(f"postgresql:///tasks?host={folder}"),
}


@pytest.mark.parametrize(
    ("component", "owner", "name"),
    [
        ("_server.run", HTTP, "on_header"),
        ("_server.run", HTTP, "on_headers_complete"),
        ("_server.run", WEBSOCKET, "handle_ping"),
        ("_server.run", WEBSOCKET, "handle_parser_exception"),
        ("_server.run", "uvicorn:Server", "handle_exit"),
        ("web.server", "uvicorn:Server", "handle_exit"),
        ("client.connection", "websockets.asyncio.client:connect", "process_redirect"),
        ("_stores.amqp.frames", "pika.connection:Connection", "_create_channel"),
        ("_stores.sql.mysql.drivers", MYSQL, "_write_bytes"),
        ("_stores.sql.mysql.drivers", "aiomysql:Cursor", "_show_warnings"),
        ("_stores.sql.database", "psycopg:Connection", "wait"),
    ],
)
def test_missing_name_is_reported_at_start(monkeypatch, tmp_path, component, owner, name):
    start = partial(COMPONENTS[component], resolve_name(f"taskmq.{component}:"), tmp_path)
    monkeypatch.delattr(resolve_name(owner), name)
    with pytest.raises(ConfigError, match=rf"has no \w+\.{name},"):
        start()
