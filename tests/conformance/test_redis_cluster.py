"""Run the conformance suite on Redis Cluster, except for its declared limitations.

``make test`` runs every fourth family.
"""

from taskmq.testing.conformance import FAMILIES, conformance
from taskmq.transport.redis.cluster.transport import RedisClusterTransport
from tests.sizes import size
from tests.stores import STORES

globals().update(
    conformance(STORES["redis-cluster"], size(FAMILIES[::4], FAMILIES), limited=RedisClusterTransport.limitations)
)
