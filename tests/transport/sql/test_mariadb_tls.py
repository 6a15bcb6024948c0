"""A CA in the URL of a MariaDB server means that the server is verified, whichever driver speaks to it."""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pymysql
import pytest

from taskmq.errors import ConfigError
from taskmq.transport.registry import open_store
from taskmq.transport.sql.mysql.connection import connect
from taskmq.transport.sql.mysql.settings import Settings
from tests.support.mariadb_server import MariadbServer, mariadb_server
from tests.support.mysqldb import need_mysqldb
from tests.support.servers import openssl

KEY = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes")


@pytest.fixture(scope="module")
def server() -> Iterator[str]:
    """Where a server listens whose certificate of ``right.pem`` is for 127.0.0.2, and for no other name."""
    server = MariadbServer()
    folder = Path(server.folder, "tls")
    folder.mkdir()

    for ca in ("right", "wrong"):
        openssl(folder, "req", "-x509", *KEY, "-keyout", f"{ca}.key", "-out", f"{ca}.pem", "-subj", f"/CN={ca}")
    (folder / "names").write_text("subjectAltName=IP:127.0.0.2")
    openssl(folder, "req", *KEY, "-keyout", "server.key", "-out", "server.csr", "-subj", "/CN=127.0.0.2")
    openssl(folder, "x509", "-req", "-in", "server.csr", "-CA", "right.pem", "-CAkey", "right.key", "-CAcreateserial",
            "-extfile", "names", "-out", "server.pem")  # fmt: skip
    for file in (folder, *folder.iterdir()):
        file.chmod(0o755)  # it is read as another user, and keeps no secret
    server.execute("CREATE USER secure IDENTIFIED BY 'right'")
    server.execute("GRANT ALL ON *.* TO secure")
    location = server.place("tls")
    server.halt()
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    server.start(
        *("--skip-networking=0", "--bind-address=*", f"--port={port}"),
        *(f"--ssl-cert={folder}/server.pem", f"--ssl-key={folder}/server.key"),
    )
    yield f"://secure:right@HOST:{port}/{location}?ssl_ca={folder}/"
    server.stop()


@pytest.fixture(params=["mariadb", "mariadb+mysqldb"])
def scheme(request: pytest.FixtureRequest) -> str:
    if "mysqldb" in request.param:
        need_mysqldb()
    return str(request.param)


def test_server_signed_by_given_ca_is_accepted(server: str, scheme: str) -> None:
    for host, options in (("127.0.0.2", ""), ("127.0.0.1", "&ssl_verify_identity=off")):
        with closing(open_store(f"{scheme}{server.replace('HOST', host)}right.pem{options}")) as store:
            assert store.stats() == []


@pytest.mark.parametrize(
    ("host", "ca"), [("127.0.0.2", "wrong.pem"), ("127.0.0.3", "right.pem")], ids=["another CA", "another host"]
)
def test_untrusted_server_is_rejected(server: str, scheme: str, host: str, ca: str) -> None:
    with pytest.raises(ConfigError, match=r"ssl_ca=FILE.*ssl_verify_identity"):
        open_store(f"{scheme}{server.replace('HOST', host)}{ca}")


def test_tls_can_be_required_without_a_ca(server, scheme):
    url = f"{scheme}{server.replace('HOST', '127.0.0.1').partition('?')[0]}?ssl-mode=REQUIRED"
    with closing(open_store(url)) as store:
        assert store._engine.read(lambda queries: queries.query("SHOW SESSION STATUS LIKE 'Ssl_cipher'"))[0][1]


def test_server_without_tls_is_rejected_if_tls_is_required(scheme):
    plain_server = mariadb_server()
    url = plain_server.url(plain_server.place("without tls")).replace("mariadb://", f"{scheme}://")
    with pytest.raises(ConfigError, match="no connection with TLS"):
        open_store(f"{url}&ssl_mode=required")


@pytest.mark.parametrize("calls_override", [True, False])
def test_tls_is_required_even_if_the_driver_would_continue_without_it(monkeypatch, calls_override):
    plain_server, logins = mariadb_server(), []
    settings = Settings(plain_server.url(plain_server.place("without tls")) + "&ssl_mode=required")
    authenticate = pymysql.Connection._request_authentication

    def authenticate_without_tls(connection):
        logins.append(connection)
        connection.ssl = False
        connection.client_flag &= ~pymysql.constants.CLIENT.SSL
        authenticate(connection)

    owner = pymysql.Connection if calls_override else settings.driver._connection
    monkeypatch.setattr(owner, "_request_authentication", authenticate_without_tls)
    with pytest.raises(ConfigError, match="no connection with TLS"):
        connect(settings)
    assert bool(logins) != calls_override


def test_only_the_first_unverified_connection_loads_the_system_certificates(server, monkeypatch):
    settings, loads = Settings(f"mariadb{server.replace('HOST', '127.0.0.1').partition('?')[0]}"), []
    connect(settings).close()
    monkeypatch.setattr("ssl.SSLContext.load_default_certs", lambda *arguments: loads.append(arguments))
    connect(settings).close()
    assert loads == []
