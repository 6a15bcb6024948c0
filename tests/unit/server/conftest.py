from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.servers import openssl
from tests.unit.server.kit import Running, Socket, running


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    """Start one server for all tests of a module."""
    with running(tmp_path_factory.mktemp("server"), request_rate=1e6, request_burst=1_000_000) as started_server:
        yield started_server


@pytest.fixture
def tenant(server: Running, request: pytest.FixtureRequest) -> Iterator[Running]:
    """Create a separate environment on the module's server."""
    name = "".join(c if c.isalnum() else "-" for c in request.node.name)[:100]
    environment = server.tenant(name)
    yield environment
    environment.http.close()


@pytest.fixture
def alone(tmp_path: Path) -> Iterator[Running]:
    """Start a separate server, which the test may stop."""
    with running(tmp_path, request_rate=1e6, request_burst=1_000_000) as started_server:
        yield started_server


@pytest.fixture
def worker(tenant: Running) -> Iterator[Socket]:
    """Connect a worker and complete its handshake."""
    with Socket(tenant) as socket:
        assert socket.hello()["type"] == "welcome"
        yield socket


@pytest.fixture(scope="module")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """Return the paths of a certificate for 127.0.0.1 and of its key."""
    path = tmp_path_factory.mktemp("tls")
    openssl(path, "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-nodes", "-days", "1",
            "-keyout", "key.pem", "-out", "cert.pem", "-subj", "/CN=127.0.0.1", "-addext",
            "subjectAltName=IP:127.0.0.1")  # fmt: skip
    return str(path / "cert.pem"), str(path / "key.pem")
