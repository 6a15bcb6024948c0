"""A Redis or Valkey server with replicas, watched by sentinels, which let one of them take over."""

import shutil
import subprocess
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from redis import Redis, ResponseError
from redis.exceptions import RedisError

from tests.support.guarded import GuardedProcess
from tests.support.redis_cluster import wait_until
from tests.support.servers import RedisServer, binary, free_port

NAME = "orders"
DOWN_MS = 2000
"""The time after which sentinels consider a server down. They poll once a second, so with 1000 they sometimes mark the
new primary as down too, which leaves no replica for ten seconds.
"""
TIMEOUT = 30.0


class Watched:
    """``servers`` by port, and the ports of their ``sentinels``.

    ``tls``: lines of the configuration of all, who then speak nothing else. ``lines``: more of the sentinels'.
    ``client``: how one talks to them.
    """

    def __init__(
        self,
        replicas: int,
        sentinels: int,
        *options: str,
        tls: Sequence[str] = (),
        lines: Sequence[str] = (),
        **client: Any,
    ) -> None:
        self._stack = ExitStack()
        self._client = client
        self._port = "tls-port" if tls else "port"
        self.servers: dict[int, RedisServer] = {}
        first = free_port()
        for number in range(1 + replicas):
            port = free_port() if number else first
            follow = ("--replicaof", f"127.0.0.1 {first}") if number else ()
            own = (f"--{self._port}", str(port), "--bind", "127.0.0.1", "--repl-diskless-sync-delay", "0", *follow)
            all_ = [word for line in tls for word in f"--{line}".split()]
            self.servers[port] = RedisServer(*own, *all_, *options)
            self._stack.callback(self.servers[port].stop)
        wait_until(lambda: not replicas or self._follow(first) == replicas, "the replicas do not follow", TIMEOUT)
        self.sentinels = [self._watch(first, sentinels // 2 + 1, (*tls, *lines)) for _ in range(sentinels)]
        wait_until(lambda: self._know_all(replicas, sentinels), "the sentinels do not meet", TIMEOUT)

    def fail_over(self) -> None:
        """Run ``SENTINEL FAILOVER``, and return when the sentinels name another primary."""
        old_primary = self.primary()

        def request() -> bool:
            with suppress(ResponseError), Redis("127.0.0.1", self.sentinels[0]) as sentinel_client:
                return bool(sentinel_client.sentinel_failover(NAME))
            return False  # the sentinel has no recent INFO of a replica yet

        wait_until(request, "no replica can be promoted", TIMEOUT)
        wait_until(lambda: self.primary() != old_primary, "the failover has not ended", TIMEOUT)

    def restart_replica(self) -> None:
        """Stop the only replica for longer than the sentinels tolerate, and return when it is in sync again."""
        primary = self.primary()
        (replica,) = (server for port, server in self.servers.items() if port != primary)
        replica.kill()
        time.sleep(2 + DOWN_MS / 1000)
        replica.start()
        wait_until(lambda: self._follow(primary) == 1, "the replica does not come back", TIMEOUT)

    def _follow(self, port: int) -> int:
        """How many replicas have all that a server has: only such a one can take over, or confirm for who does."""
        with Redis("127.0.0.1", port, **self._client) as client:
            replication: dict[str, Any] = client.info("replication")
        return sum(
            replication[f"slave{number}"]["state"] == "online" for number in range(replication["connected_slaves"])
        )

    def _watch(self, first: int, quorum: int, lines: Sequence[str]) -> int:
        folder, port = Path(tempfile.mkdtemp(prefix="taskmq-sentinel-")), free_port()
        self._stack.callback(shutil.rmtree, folder, ignore_errors=True)
        rules = (
            *("port 0", f"{self._port} {port}", "bind 127.0.0.1", f"dir {folder}"),
            f"sentinel monitor {NAME} 127.0.0.1 {first} {quorum}",
            *(f"sentinel down-after-milliseconds {NAME} {DOWN_MS}", f"sentinel failover-timeout {NAME} 3000", *lines),
        )
        (folder / "conf").write_text("\n".join(rules) + "\n")
        command = [binary(), str(folder / "conf"), "--sentinel"]
        with (folder / "log").open("ab") as out:
            process = GuardedProcess(command, str(folder), stdout=out, stderr=out, stdin=subprocess.DEVNULL)
        self._stack.callback(lambda: (process.kill(), process.wait()))
        return port

    def _know_all(self, replicas: int, sentinels: int) -> bool:
        for port in self.sentinels:
            state = self._state(port)
            if not state or state["num-slaves"] < replicas or state["num-other-sentinels"] < sentinels - 1:
                return False
        return True

    def _state(self, port: int) -> dict[str, Any]:
        with Redis("127.0.0.1", port, **self._client) as client, suppress(RedisError):
            primary_info: dict[str, Any] = client.sentinel_master(NAME)
            return primary_info
        return {}  # it is starting

    def primary(self) -> int:
        """The port of the server that a sentinel names."""
        return int(self._state(self.sentinels[-1])["port"])

    def url(self, **options: Any) -> str:
        """A URL whose first sentinel is not there."""
        hosts = ",".join(f"127.0.0.1:{port}" for port in (free_port(), *self.sentinels))
        return f"redis+sentinel://{hosts}/{NAME}?" + "&".join(f"{name}={value}" for name, value in options.items())

    def stop(self) -> None:
        """End them all."""
        self._stack.close()
