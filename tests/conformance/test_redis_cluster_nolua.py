"""Run the conformance families that depend on transactions on Redis Cluster with lua=off."""

from taskmq.testing.conformance import conformance
from taskmq.transport.redis.cluster.transport import RedisClusterTransport
from tests.sizes import size
from tests.stores import STORES

FAMILIES = (
    *("publish", "idempotency", "settle", "retries", "leases", "runs", "limits", "rates", "locks", "control", "watch"),
    *("workflows", "steps", "schedules"),
)
SELECTED = size(("publish", "settle", "steps"), FAMILIES)
globals().update(conformance(STORES["redis-cluster-nolua"], SELECTED, limited=RedisClusterTransport.limitations))
