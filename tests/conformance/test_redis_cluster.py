"""Run the conformance suite on Redis Cluster, except for its declared limitations."""

from taskmq.testing.conformance import conformance
from taskmq.transport.redis.cluster.transport import RedisClusterTransport
from tests.stores import STORES

globals().update(conformance(STORES["redis-cluster"], limited=RedisClusterTransport.limitations))
