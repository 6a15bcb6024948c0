"""The client's tests use the same servers as the server's tests."""

from tests.server.conftest import alone, certificate, server, tenant

__all__ = ["alone", "certificate", "server", "tenant"]
