"""Kill a primary under load so that sentinels promote a replica. As a command, measure the recovery time.

python -m tests.stores.redis.promotions [TIMES]
"""

import socket
import statistics
import sys
import time
from contextlib import ExitStack, closing, suppress

from tests.stores.redis.cluster_load import TIMEOUT, Crew, Log, nothing_is_wrong
from tests.stores.redis.sentinels import Watched
from tests.support.redis_cluster import wait_until
from tests.support.silent_proxy import SilentProxy

CASES = [("sentinels", "dies"), ("sentinels", "freezes"), ("fixed", "dies")]
"""How clients find the primary, and what happens to it."""


def promotion(address: str, failure: str) -> tuple[Log, float]:
    """What happened to the tasks, and the seconds from the promotion until fifty more were done."""
    with ExitStack() as stack:
        watched = Watched(2, 3)
        stack.callback(watched.stop)
        url = watched.url(min_replicas=1)
        if address == "fixed":
            proxy = stack.enter_context(closing(SilentProxy(lambda: _to_primary(watched))))
            url = f"redis://127.0.0.1:{proxy.port}?min_replicas=1"
        crew = stack.enter_context(closing(Crew(url)))
        crew.makes_progress()
        port = watched.primary()
        server = watched.servers[port]
        leave, come_back = (server.kill, server.start) if failure == "dies" else (server.freeze, server.thaw)
        leave()
        wait_until(lambda: watched.primary() != port, "no replica was promoted", TIMEOUT)
        promoted = time.monotonic()
        crew.makes_progress()
        took = time.monotonic() - promoted
        come_back()  # for a while it takes itself for the primary
        crew.makes_progress()
        return crew.end(), took


def _to_primary(watched: Watched) -> socket.socket:
    with suppress(OSError):
        return socket.create_connection(("127.0.0.1", watched.primary()))
    silent_socket, other = socket.socketpair()
    other.close()
    return silent_socket


def main(times: int) -> None:
    """Print the seconds of each case."""
    for address, failure in CASES:
        logs, took = zip(*[promotion(address, failure) for _ in range(times)], strict=True)
        for log in logs:
            nothing_is_wrong(log)
        print(
            f"{address}, the primary {failure}: {statistics.median(took):.1f} s, at most {max(took):.1f} s", flush=True
        )


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 5)
