"""The keys of this store. The scripts in ``lua/`` build theirs from the same prefix, in the same way.

    {p}  the prefix, ``taskmq:`` unless the URL says otherwise; a namespace other than "default" adds its
    {p}t:<id>           a task                 {p}log:<id>         its failed attempts
    {p}state:<q>        a queue, and other keys that end with its name (lua/include/queue.lua)
    {p}part:<n>:<q>:<code>    n: the length of the queue's name in bytes, because both names may have colons
    {p}key:<n>:<q>:<key>      the same
    {p}line:<spec>:<q>        the number comes first, so that no name can be mistaken for it

No name that a user chooses comes before a fixed word, so two different things never have the same key.

In a cluster all keys of a queue and its tasks are in one slot, so that one script can use them. The braces below are
literal: what is between them decides the slot.

    {p}{<q>}:state  {p}{<q>}:line:<spec>  {p}{<q>}:part:<code>  {p}{<q>}:t:<id> …
    {p}{*flow:<workflow>}:waits:<workflow> …   {p}{*flows}:looks
    {p}{*workers}:workers     {p}{*lock:<name>}:lock:<name>     {p}{*wake}:<q>: no queue's name has a star
"""

from __future__ import annotations

import re

DEFAULT_PREFIX = "taskmq:"
WORKERS = "*workers"
WAKE = "*wake"
FLOWS = "*flows"

ALONE = (
    *("queues", "live", "changed", "limits", "seq", "workers"),
    *("schedules", "versions", "ticks", "looks", "booked", "samples"),
)
NAMED = (
    *("t", "log", "part", "key", "parked", "limit", "lock", "wake", "line", "turns"),
    *("conf", "state", "served", "specs", "flows", "counts", "delayed", "retries", "inplace", "blocks", "leases"),
    *("expiring", "done", "dead", "keys", "owing", "heads", "theirs", "tags", "waiting", "moved", "set"),
    *("stages", "waits", "seen", "ends", "rated", "opening", "returning", "rank", "ranked"),
)
"""The fixed words after the prefix: those that are whole keys, and those that are followed by a name."""
_IDS = ("t", "log", "moved", "set", "ranked")
_FLOWS = ("stages", "waits", "seen")
_NUMBERED = ("part", "key", "parked", "line", "turns", "heads", "theirs", "tags", "rank")
"""On a single server: words that are followed by an id or digest, by a workflow's id, by a number before the name."""
_OURS = re.compile(
    (
        rf"(?:{'|'.join(ALONE)})\Z|(?:{'|'.join(_IDS)}):[0-9a-f]{{32}}\Z|(?:{'|'.join(_NUMBERED)}):[0-9]+:"
        rf"|(?:{'|'.join(_FLOWS)}):[0-9a-f]{{26}}\Z"
        rf"|(?:{'|'.join(word for word in NAMED if word not in (*_IDS, *_FLOWS, *_NUMBERED))}):"
        rf"|\{{.*\}}:(?:{'|'.join((*ALONE, *NAMED))})(?:\Z|:)|\{{\*wake\}}:"
    ).encode(),
    re.DOTALL,
)


def lock_home(name: str) -> str:
    """What decides the slot of a named lease."""
    return f"*lock:{name}"


def flow_home(workflow: str) -> str:
    """What decides the slot of a workflow."""
    return f"*flow:{workflow}"


def namespaced(prefix: str, namespace: str) -> str:
    """The prefix of a namespace's keys."""
    return prefix if namespace == "default" else f"{prefix}@{namespace}:"


class Keys:
    """The keys that are read without a script: all of a server's, or in a cluster those of one ``home``, a queue."""

    def __init__(self, prefix: str, home: str = "") -> None:
        self.prefix = prefix.encode()
        self._home = home
        self._start = f"{prefix}{{{home}}}:".encode() if home else self.prefix
        self.queues = self.prefix + b"queues"
        self.seq = self._start + b"seq"
        self.limits = self._start + b"limits"
        self.booked = self._start + b"booked"
        self.schedules, self.versions, self.ticks = (
            self._start + word for word in (b"schedules", b"versions", b"ticks")
        )
        self.looks = self._start + b"looks"
        self.samples = self._start + b"samples"
        self.declared: tuple[bytes, ...] = (self._start + b"state", self._start + b"nothing") if home else ()
        """The keys that a script is called with: in a cluster one that names the slot and one that never exists."""
        self.index = b"%s{%s}:queues" % (self.prefix, self.queues)
        """Not a key: it decides the slot of the index of queues."""

    def is_own(self, key: bytes) -> bool:
        """Whether a key has this prefix, and not a longer one or that of another program."""
        return key.startswith(self.prefix) and _OURS.match(key, len(self.prefix)) is not None

    def task(self, task_id: str | bytes) -> bytes:
        """A task's record."""
        return self._start + b"t:" + _bytes(task_id)

    def log(self, task_id: str | bytes) -> bytes:
        """A task's failed attempts."""
        return self._start + b"log:" + _bytes(task_id)

    def workflow(self, what: str, workflow: str) -> bytes:
        """A workflow's ``stages`` or ``waits``."""
        return self._start + f"{what}:{workflow}".encode()

    def of_queue(self, what: str, queue: str) -> bytes:
        """A structure that a queue has one of: state, conf, flows, done …"""
        return self._start + (what if self._home else f"{what}:{queue}").encode()

    def of_spec(self, what: str, spec: int, queue: str) -> bytes:
        """A structure that a queue has for each spec: line, turns."""
        return self.of_queue(f"{what}:{spec}", queue)

    def partition(self, queue: str, code: bytes) -> bytes:
        """A partition's line."""
        return self._named("part", queue, code)

    def key(self, queue: str, key: str) -> bytes:
        """Who has an idempotency key."""
        return self._named("key", queue, key.encode())

    def parked(self, queue: str, spec: int, n: str, key: bytes) -> bytes:
        """A queue's tasks of a spec that are parked at a limit of n, or of these terms."""
        return self._named("parked", queue, f"{spec}:{n}:".encode() + key)

    def _named(self, what: str, queue: str, name: bytes) -> bytes:
        owner = what if self._home else f"{what}:{len(queue.encode())}:{queue}"
        return self._start + owner.encode() + b":" + name

    def limit(self, key: str | bytes) -> bytes:
        """A concurrency limit."""
        return self._start + b"limit:" + _bytes(key)

    def rated(self, key: str | bytes) -> bytes:
        """What is kept of a limit because of rates."""
        return self._start + b"rated:" + _bytes(key)


def _bytes(text: str | bytes) -> bytes:
    return text if isinstance(text, bytes) else text.encode()
