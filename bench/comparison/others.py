"""Compare taskmq with other libraries, each on the same server. ``sections.COMPARISON`` describes the settings.

python -m bench.comparison.others [redis] [sqlite] [postgresql] [rabbitmq] [TASKS] [LIBRARY…]

Each library's environment is created on first use; see ``bench/peers``.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from bench.peers import OURS, PEERS, Peer
from bench.support.common import Median, report
from bench.support.stores import NAMES, empty_rabbitmq, new_url, read_words, redis_of, server_of, settle_down
from taskmq._stores.registry import open_schema

ROUNDS = 2
WAYS = {"single": "single enqueue", "hundred": "batches of 100", "work": "one worker"}
WAYS_OF_SQLITE = WAYS | {"flushed": "single enqueue, flushed to disk"}


def fresh_url(store: str, mode: str, peer: Peer) -> str:
    """Return the URL of an empty store, in which a library may create its tables."""
    if store == "redis":
        redis_of().empty()
        return redis_of().tcp
    if store == "rabbitmq":
        return empty_rabbitmq()
    if store == "sqlite":
        return new_url(store) + ("?synchronous=normal" if peer is OURS and mode != "flushed" else "")
    server = server_of(store)
    server.execute("DROP SCHEMA public CASCADE")
    server.execute("CREATE SCHEMA public")
    url = server.url("public")
    open_schema(url).up()
    return url


def rate(store: str, mode: str, tasks: int, peer: Peer) -> float:
    """Return a library's tasks per second."""
    url = fresh_url(store, mode, peer)
    if mode == "work":
        return peer.worker_rate(url, tasks // peer.pace, partial(settle_down, store))
    return peer.enqueue_rate(mode, url, tasks // (peer.pace if mode == "hundred" else 10))


def measure(store: str, tasks: int, peer_names: set[str]) -> None:
    """Report each library's rate, and how many times as fast taskmq is."""
    versions = {OURS: "taskmq"}
    for peer in PEERS[store]:
        if not peer_names or peer.name in peer_names:
            with left_out(peer.name):
                versions[peer] = f"{peer.name} {peer.version()}"
    for mode, column in (WAYS_OF_SQLITE if store == "sqlite" else WAYS).items():
        figures: dict[Peer, list[float]] = {peer: [] for peer in versions if mode in peer.ways}
        for _ in range(ROUNDS):
            for peer, rounds in figures.items():
                with left_out(versions[peer]):
                    rounds.append(rate(store, mode, tasks, peer))
        ours = Median(figures[OURS])
        for peer, rounds in figures.items():
            if len(rounds) == ROUNDS:
                ratio = None if peer is OURS else ours.over(Median(rounds))
                report(f"{versions[peer]}, {NAMES[store]}", column, Median(rounds), ratio=ratio)


@contextmanager
def left_out(name: str) -> Iterator[None]:
    """Report a library's failure as an omission, so that the other libraries are still measured."""
    try:
        yield
    except (OSError, RuntimeError, subprocess.CalledProcessError) as error:
        print(f"! {name} is left out: {error}", flush=True)


if __name__ == "__main__":
    libraries = {peer.name for peers in PEERS.values() for peer in peers}
    named = libraries.intersection(sys.argv[1:])
    stores, size = read_words([word for word in sys.argv[1:] if word not in named], 20_000, PEERS)
    for store in stores:
        measure(store, size, named)
