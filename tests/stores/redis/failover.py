"""What a cluster without min_replicas may lose when a master dies under load: kill -9, promotion, count, again.

python -m tests.stores.redis.failover [KILLS] [MIN_REPLICAS]
"""

import sys
import time

from redis.crc import key_slot

from tests.stores.redis.cluster_load import QUEUES, TIMEOUT, Crew, is_master, rejoin, replica_of
from tests.support.redis_cluster import RedisCluster, wait_until


def main() -> None:
    """Print for every kill how much was lost, and how long nothing went on."""
    kills = int(sys.argv[1]) if len(sys.argv) > 1 else 10
    cluster = RedisCluster(3, 1)
    try:
        for number in range(kills):
            crew = Crew(cluster.url(f"run{number}:", min_replicas=int(sys.argv[2]) if len(sys.argv) > 2 else 0))
            crew.makes_progress()
            victim = cluster.node_of(key_slot(QUEUES[number % len(QUEUES)].encode()))
            replica = replica_of(cluster, victim)
            killed = time.monotonic()
            victim.kill()
            wait_until(lambda: is_master(replica), "the replica is not promoted", TIMEOUT)  # noqa: B023
            promoted = time.monotonic() - killed
            rejoin(cluster, victim)
            crew.makes_progress()
            log = crew.end()
            done = {task_id for queue in QUEUES for task_id in log.starts[queue]}
            lost = [task_id for task_id in log.enqueued if task_id not in done]
            duplicate_count = sum(1 for times in log.acked.values() if times > 1)
            print(
                f"kill {number}: promoted after {promoted:.1f} s; of {len(log.enqueued)} acknowledged publishes "
                f"{len(lost)} lost, {duplicate_count} settled twice",
                flush=True,
            )
    finally:
        cluster.stop()


if __name__ == "__main__":
    main()
