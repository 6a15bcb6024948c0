"""The client's tests use the same servers as the server's tests."""

from tests.unit.server.conftest import alone, certificate, server, tenant

__all__ = ["alone", "certificate", "server", "tenant"]
