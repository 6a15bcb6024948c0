"""The faults, by name. Each is applied to a running rig and returns when the fault is over."""

import random
import time
from collections.abc import Callable
from functools import partial
from urllib.parse import parse_qs, urlsplit

from taskmq._stores.sql.sqlite.lock_owner import holder
from tests.support.rabbitmq_server import Alarm, RabbitServer
from tests.system.torture import clocks, transactions
from tests.system.torture.proxy import after_bytes
from tests.system.torture.rig import TIMEOUT, DidNotHappen, Rig, wait_for

JUMPS = (600.0, -600.0, 3600.0, -3600.0)
"""Seconds by which the clocks of the processes are set wrong."""
MAX_SILENCE_OFFSET = 50_000
NOTICE_TIMEOUT = 20.0
"""Seconds that a client is given to close a silent connection. An idle one may never be used again."""


def kill_worker(rig: Rig) -> None:
    """SIGKILL in the middle of a handler; another worker starts."""
    victim = rig.workers.pop(0)
    rig.seize(victim, lambda: rig.scene.look().running[victim.pid])
    with rig.fault("kill", victim):
        victim.kill()
    rig.start_worker()


def kill_producer(rig: Rig) -> None:
    """SIGKILL between an enqueue and its answer; another producer starts."""
    victim = rig.producers.pop(0)
    rig.seize(victim, lambda: victim.pid in rig.scene.look().enqueueing)
    with rig.fault("kill", victim):
        victim.kill()
    rig.start_producer()


def freeze(rig: Rig) -> None:
    """SIGSTOP in the middle of all handlers, until another worker has started what the frozen one was running."""
    victim = rig.workers[0]
    rig.seize(victim, lambda: len(rig.scene.look().running[victim.pid]) == rig.threads and not _file_is_locked(rig))
    with rig.fault("freeze", victim):
        begin, starts = time.monotonic(), rig.scene.starts.copy()
        running_ids = set(rig.scene.running[victim.pid])
        wait_for(
            lambda: any(rig.scene.look().starts[task] > starts[task] for task in running_ids), "no worker took over"
        )
        time.sleep(max(0.0, begin + 1.2 * rig.lease - time.monotonic()))
        victim.resume()


def _file_is_locked(rig: Rig) -> bool:
    """Return whether a process holds SQLite's write lock. Freezing that process would stop every other worker too."""
    url = parse_qs(urlsplit(rig.place.url).query).get("state", [rig.place.url])[0]  # RabbitMQ's state database
    return url.startswith("sqlite:") and holder(url.removeprefix("sqlite:///")) is not None


def restart(rig: Rig) -> None:
    """SIGKILL of the server, which starts again on the same files."""
    assert rig.place.restart is not None
    with rig.fault("outage"):
        rig.place.restart()


def stall(rig: Rig) -> None:
    """Freeze the server with SIGSTOP for longer than a lease, then resume it."""
    assert rig.place.stall is not None
    with rig.fault("outage"):
        rig.place.stall(True)
        time.sleep(1.2 * rig.lease)
        rig.place.stall(False)


def failover(rig: Rig) -> None:
    """Another server takes over."""
    assert rig.place.promote is not None
    with rig.fault("outage"):
        rig.place.promote()


def kill_node(rig: Rig) -> None:
    """Kill the first node of the cluster with SIGKILL, and start it again once work has resumed without it."""
    nodes = rig.place.nodes
    _without_node(rig, nodes[0], nodes[0].kill)
    nodes.append(nodes.pop(0))  # clients have moved to the next node


def rolling_restart(rig: Rig) -> None:
    """Shut down and start each node of the cluster in turn."""
    for node in rig.place.nodes:
        _without_node(rig, node, node.shut_down)


def _without_node(rig: Rig, node: RabbitServer, stop: Callable[[], None]) -> None:
    with rig.fault("node"):
        stop()
        rig.resumes()
    rig.makes_progress()
    node.start()
    rig.makes_progress()


def answers(rig: Rig) -> None:
    """The server gets every request and acts, but its answers are dropped; then all connections end."""
    with rig.fault("outage"):
        for proxy in rig.place.proxies:
            proxy.keep_answers()
        if not any(proxy.kept_back.acquire(timeout=TIMEOUT) for proxy in rig.place.proxies):
            raise DidNotHappen("no answer was dropped")
        time.sleep(0.2)
        for proxy in rig.place.proxies:
            proxy.cut()


def silence(rig: Rig) -> None:
    """One connection goes silent at a random byte of a request or response, and stays open at the server."""
    event = after_bytes(random.randrange(MAX_SILENCE_OFFSET), of_requests=random.random() < 0.5)
    with rig.fault("silence"):
        for proxy in rig.place.proxies:
            proxy.silence = event
        wait_for(event.has_begun.is_set, "no connection went silent")
        event.client_has_left.wait(NOTICE_TIMEOUT)
        rig.resumes()
    event.is_over.set()


def alarm(resource: Alarm, rig: Rig) -> None:
    """Raise a resource alarm, during which the server rejects enqueues but serves workers, then clear it."""
    assert rig.place.alarm is not None
    with rig.fault("alarm"):
        rig.place.alarm(resource, True)
        time.sleep(rig.lease)
    rig.place.alarm(resource, False)


def clock(rig: Rig) -> None:
    """The time of day jumps in every process, by minutes and hours, forward and back."""
    for member, seconds in zip(rig.workers + rig.producers, JUMPS, strict=True):
        with rig.fault("jump", member):
            clocks.jump(member.clock, seconds)


FAULTS: dict[str, Callable[[Rig], None]] = {
    "kill-worker": kill_worker,
    "kill-producer": kill_producer,
    "freeze": freeze,
    "restart": restart,
    "stall": stall,
    "failover": failover,
    "kill-node": kill_node,
    "rolling-restart": rolling_restart,
    "answers": answers,
    "silence": silence,
    "transactions": transactions.hold_open,
    "memory": partial(alarm, "memory"),
    "disk": partial(alarm, "disk"),
    "clock": clock,
}

ONCE = ("failover", "clock", "rolling-restart")
"""Faults that happen once in a run: there is one follower, a wrong clock stays wrong, and each node restarts once."""
