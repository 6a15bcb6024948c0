"""The declaration of the hook ``aborted`` for a queue: a named lease that all declaring processes share."""

from collections.abc import Iterable, Mapping, Sequence

from taskmq._stores.common.named_leases import lease_name
from taskmq._stores.sql.operations.named_leases import acquire_lease, stored_lease_name
from taskmq._stores.sql.session import Session

DECLARED = "SELECT name FROM taskmq_locks WHERE name IN @names AND expires_at>:now"
DECLARED_COUNT = "SELECT count(*) FROM taskmq_locks WHERE name IN @names AND expires_at>:now"
"""A subquery for another statement, so that an ending costs no further round trip."""
_LEASE_PREFIX = "aborted-hook"


def declare_hook(session: Session, queues: Sequence[str], ttl: int) -> None:
    """Declare the hook for these queues."""
    for queue in sorted(queues):
        acquire_lease(session, lease_name(_LEASE_PREFIX, queue), "app", ttl)


def hook_leases(session: Session, queues: Iterable[str]) -> dict[str, str]:
    """Return the queues by the stored names of their leases."""
    return {stored_lease_name(session, lease_name(_LEASE_PREFIX, queue)): queue for queue in queues}


def queues_with_hook(session: Session, leases: Mapping[str, str], count: int, now: int) -> set[str]:
    """Return the queues for which the hook is declared, given the result of ``DECLARED_COUNT`` for their leases."""
    if count in (0, len(leases)):
        return set(leases.values()) if count else set()
    return {leases[name] for (name,) in session.query(DECLARED, names=sorted(leases), now=now)}
