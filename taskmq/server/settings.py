"""How one server is run. Everything that the protocol calls configurable is here, with its default."""

from __future__ import annotations

import os
import socket
from dataclasses import dataclass, field
from pathlib import Path

from taskmq._protocol.codes import MAX_BATCH_BODY, MAX_MESSAGE, MAX_PAYLOAD
from taskmq._utils.urls import address_of, is_loopback
from taskmq.errors import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class Settings:
    """Durations are seconds unless the name says ``_ms``; sizes are bytes.

    ``http_addr``       ``host:port``; port 0 takes a free one
    ``trusted_proxies`` networks whose ``X-Forwarded-For`` is believed
    ``push_hosts``      to which tasks may be delivered (``push/allowlist.py``)
    ``push_requests``   at once, for all queues of one application
    ``metrics_token``   opens ``/metrics`` from elsewhere than this machine
    ``connections_per_application``  of workers, of the ``max_connections`` that the server takes; None: as many as
                        leave room for others (``workers/connection_limits.py``)
    ``audit_days``      for which the audit is kept
    ``store_timeout``   without an answer of the store in time, the request is answered with TIMEOUT

    Of the claim pool (``claims/scheduler.py``):

    ``claim_slots``             claims that ask the database at once; ``claims_per_application`` of them for one
    ``max_claims``              that wait or ask, of all workers
    ``empty_claims``            of one connection in a cycle of ``claim_cycle_ms``
    ``limit_every_claim``       1: ``empty_claims`` bounds those that bring tasks, too
    ``empty_answers``           that are remembered for a cycle
    """

    database_url: str = field(repr=False)
    http_addr: str = "127.0.0.1:8080"
    tls_cert: str | None = None
    tls_key: str | None = None
    insecure: bool = False
    trusted_proxies: tuple[str, ...] = ()
    push_requests: int = 200
    push_hosts: tuple[str, ...] = ()
    metrics_token: str | None = field(default=None, repr=False)
    node: str = field(default_factory=lambda: f"{socket.gethostname()}-{os.getpid()}")
    max_body: int = MAX_MESSAGE
    max_batch_body: int = MAX_BATCH_BODY
    max_payload: int = MAX_PAYLOAD
    request_rate: float = 200.0
    request_burst: int = 400
    max_connections: int = 128
    connections_per_application: int | None = None
    max_anonymous: int = 16
    audit_days: int = 365
    claim_slots: int = 4
    claims_per_application: int = 1
    max_claims: int = 128
    empty_claims: int = 4
    limit_every_claim: int = 0
    claim_cycle_ms: int = 1000
    empty_answers: int = 128
    reserve_ms: int = 10_000
    heartbeat_ms: int = 10_000
    hello_timeout: float = 5.0
    heartbeat_timeout: float = 30.0
    store_timeout: float = 10.0
    body_idle: float = 30.0
    write_stall: float = 30.0
    grace: float = 10.0

    def __post_init__(self) -> None:
        if (self.tls_cert is None) is not (self.tls_key is None):
            raise ConfigError("--tls-cert and --tls-key belong together")
        for path in (self.tls_cert, self.tls_key):
            if path is not None and not Path(path).is_file():
                raise ConfigError(f"there is no file {path}")
        if not self.loopback and self.tls_cert is None and not self.insecure:
            raise ConfigError(
                f"{self.http_addr} can be reached from other machines, and tokens would cross the network unencrypted: "
                "give --tls-cert and --tls-key, or --insecure behind a proxy that has them"
            )

    @property
    def address(self) -> tuple[str, int]:
        """Host and port; raises ConfigError."""
        return address_of(self.http_addr)

    @property
    def loopback(self) -> bool:
        """Whether only this machine can reach the address."""
        return is_loopback(self.address[0])

    @property
    def scheme(self) -> str:
        """``http`` or ``https``."""
        return "http" if self.tls_cert is None else "https"
