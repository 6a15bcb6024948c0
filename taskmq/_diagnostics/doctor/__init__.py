"""What is wrong with a store, its workers and an app's settings, and what to do about each.

``examine`` reads a snapshot once (facts.py), then each check is a small function from that to findings (checks.py).
What only a store can know about itself – its files, its durability settings – it says itself, in ``Store.checkup``.
Every read is bounded, so that it can be run against a busy store; nothing is changed but a named lease that is taken
and given back, which shows whether the store can be written at all.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from taskmq._diagnostics.doctor.checks import CHECKS, handlers, partitions, without_workers
from taskmq._diagnostics.doctor.facts import Patient, read, read_facts, read_queue_facts, unusable
from taskmq.errors import TaskMQError
from taskmq.transport.base import Finding, QuickCheckup, Store
from taskmq.transport.reconnect import check_writable


def examine(app: Patient, write: bool = True, quick: bool = False) -> list[Finding]:
    """Everything found wrong, errors first. Never raises for a fault of the store: that is a finding, too.

    ``write=False`` changes nothing at all, and so cannot tell whether the store takes anything.
    ``quick`` is for those who ask again and again: it does not search a whole SQLite file for damage, nor all
    waiting steps for workflows that cannot continue.
    """
    try:
        store = app.store
    except TaskMQError as error:
        return [unusable(error)]
    found: list[Finding] = []
    found += read(store.quick_checkup if quick and isinstance(store, QuickCheckup) else store.checkup, found)
    if write:
        found += _writable(store)
    facts = read_facts(app, store, found, quick)
    found += chain.from_iterable(check(facts) for check in CHECKS)
    if any(finding.check == "housekeeping" for finding in found):  # the cause of the wait, with the better fix
        found = [finding for finding in found if finding.check != "backlog"]
    return sorted(dict.fromkeys(found), key=lambda finding: finding.level != "error")  # stable: in order of the checks


def find_blocked_queues(store: Store) -> list[Finding]:
    """Return the errors about tasks that wait for an operator: held partitions, missing workers and unknown handlers.

    Raises TransportError.
    """
    facts = read_queue_facts(store)
    found = chain.from_iterable(check(facts) for check in (partitions, without_workers, handlers))
    return [finding for finding in found if finding.level == "error"]


def _writable(store: Store) -> Iterator[Finding]:
    try:
        check_writable(store)
    except TaskMQError as error:
        yield unusable(error)


__all__ = ["examine", "find_blocked_queues", "unusable"]
