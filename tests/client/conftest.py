"""The client's tests use the same servers as the server's tests."""

from tests.server.conftest import alone, certificate, own, server

__all__ = ["alone", "certificate", "own", "server"]
