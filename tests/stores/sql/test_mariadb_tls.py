"""A MariaDB URL has the same meaning for both drivers: its TLS options, its port and its timeouts."""

import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import urlsplit

import pymysql
import pytest

from taskmq import App
from taskmq._stores.connections.passwords import DriverArguments
from taskmq._stores.registry import open_store
from taskmq._stores.sql.mysql.connection import connect
from taskmq._stores.sql.mysql.settings import Settings
from taskmq.django import database
from taskmq.errors import ConfigError, TransportUnavailable
from tests.support.cutting_relay import CuttingRelay
from tests.support.mariadb_server import MariadbServer, mariadb_server
from tests.support.mysqldb import need_mysqldb
from tests.support.servers import openssl
from tests.system.torture.proxy import Proxy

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


def cipher_of(url):
    with closing(open_store(url)) as store:
        return store._engine.read(lambda queries: queries.query("SHOW SESSION STATUS LIKE 'Ssl_cipher'"))[0][1]


def test_ca_is_checked_without_the_host_name(server, scheme):
    with pytest.raises(ConfigError, match="no connection with TLS"):
        open_store(f"{scheme}{server.replace('HOST', '127.0.0.1')}wrong.pem&ssl_verify_identity=off")


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_url_without_options_uses_its_port_and_tls_if_the_server_offers_it(server, scheme, host):
    assert cipher_of(f"{scheme}{server.replace('HOST', host).partition('?')[0]}")


def test_disabled_mode_uses_no_tls_although_the_server_offers_it(server, scheme):
    assert not cipher_of(f"{scheme}{server.replace('HOST', '127.0.0.1').partition('?')[0]}?ssl_mode=disabled")


def test_url_without_options_reaches_a_server_without_tls(scheme):
    plain_server = mariadb_server()
    with closing(Proxy(plain_server.socket)) as proxy:
        assert not cipher_of(f"{scheme}://root@127.0.0.1:{proxy.port}/{plain_server.place('without tls')}")


def test_url_from_djangos_settings_keeps_the_socket_and_the_tls_mode_of_the_library(server, monkeypatch):
    need_mysqldb()
    parts = urlsplit(f"mysql{server}")
    login = {"user": "secure", "database": parts.path[1:], "port": parts.port}
    monkeypatch.setattr(database, "_current_login", lambda *_: DriverArguments(password="right"))
    assert not cipher_of(database._mysql("tls", login | {"host": "127.0.0.1"}))
    plain_server = mariadb_server()
    url = database._mysql("tls", login | {"host": "localhost", "database": plain_server.place("without tls")})
    assert Settings(url).parameters["host"] == "localhost"


def test_enqueue_is_stored_once_if_its_tls_connection_ends_before_any_response(server, scheme):
    """The cuts hit each response up to that of COMMIT, and then the handshake of the new connection."""
    parts, cuts = urlsplit(f"mysql{server}"), []
    with closing(CuttingRelay(parts.port, lambda _: bool(cuts) and cuts.pop(0))) as relay:
        url = f"{scheme}://secure:right@127.0.0.1:{relay.port}{parts.path}?ssl_mode=required"
        with App(url, namespace=scheme[-7:]) as app:
            charge = app.ref("charge", partition="acme", ordered_by="account-7")
            charge.enqueue(-1)
            for number in range(5):
                cuts[:] = [*[False] * number, True, *[False] * (number + 1), True]
                charge.enqueue(number)
            cuts.clear()
            assert sorted(task.args[0] for task in app.tasks()) == list(range(-1, 5))
            assert relay.cut_count >= 4


def test_long_statement_gets_more_time_than_the_read_timeout(server, scheme):
    url = f"{scheme}{server.replace('HOST', '127.0.0.1').partition('?')[0]}?read_timeout=1"
    with closing(open_store(url)) as store:
        assert store._engine.write(lambda session: session.query("SELECT SLEEP(1.5)"), long=True) == [(0,)]
        with pytest.raises(TransportUnavailable, match="connection to the server was lost"):
            store._engine.read(lambda queries: queries.query("SELECT SLEEP(5)"))


def test_server_without_tls_is_rejected_if_tls_is_required(scheme):
    plain_server = mariadb_server()
    url = plain_server.url(plain_server.place("without tls")).replace("mariadb://", f"{scheme}://")
    with pytest.raises(ConfigError, match="no connection with TLS"):
        open_store(f"{url}&ssl_mode=required")


@pytest.mark.parametrize("option", ["ssl_mode=required", "ssl_mode=verify_ca"])
def test_driver_sends_no_login_to_a_server_without_tls_if_tls_is_required(monkeypatch, option):
    plain_server, packets = mariadb_server(), []
    settings = Settings(f"{plain_server.url(plain_server.place('without tls'))}&{option}")
    monkeypatch.setattr(pymysql.Connection, "_write_bytes", lambda _, data: packets.append(data))
    with pytest.raises(ConfigError, match="no connection with TLS"):
        connect(settings)
    assert packets == []


def test_only_the_first_unverified_connection_loads_the_system_certificates(server, monkeypatch):
    settings, loads = Settings(f"mariadb{server.replace('HOST', '127.0.0.1').partition('?')[0]}"), []
    connect(settings).close()
    monkeypatch.setattr("ssl.SSLContext.load_default_certs", lambda *arguments: loads.append(arguments))
    connect(settings).close()
    assert loads == []
