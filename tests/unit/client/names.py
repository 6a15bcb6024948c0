"""Names for the queues and tenants of tests."""

from taskmq.client import Client
from tests.unit.server.kit import Running


def own_name(tenant: Running) -> str:
    """The environment's name."""
    with Client(tenant.url, tenant.credentials()) as api:
        return api.whoami().environment
