"""What a page is made from: the request, who asks, and the store as it stands."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import UTC, tzinfo
from re import Pattern
from typing import Any, NamedTuple
from urllib.parse import parse_qsl, quote, urlencode
from zoneinfo import ZoneInfo

from taskmq._utils.validation import check_name
from taskmq.app import App
from taskmq.errors import ConfigError, TransportError
from taskmq.state import TaskInfo
from taskmq.transport.base import Finding, QueueStats, Store
from taskmq.web.access import Access
from taskmq.web.failures import Groups
from taskmq.web.history import History
from taskmq.web.http import Refused, Request
from taskmq.web.redaction import covered_by_position
from taskmq.web.snapshot import Shared, Snapshot


class Page(NamedTuple):
    """A template and its words; ``here`` is the entry of the navigation that it belongs to."""

    template: str
    title: str
    words: Mapping[str, Any]
    here: str = "/"
    status: int = 200


@dataclass(frozen=True, slots=True, kw_only=True)
class Look:
    """One request of a page.

    ``findings``  doctor's, renewed now and then · ``groups`` dead letters in groups
    ``stopped``   the badge of Partitions · ``missing`` parts of this page that could not be read
    ``hide``      which names of arguments have values that nobody sees
    """

    request: Request
    access: Access
    app: App
    store: Store
    snapshot: Snapshot
    history: History
    findings: Shared[list[Finding]]
    stopped: Shared[str]
    groups: Groups
    hide: Pattern[str]
    trace_url: str | None = None
    missing: list[str] = field(default_factory=list)

    @contextmanager
    def part(self, name: str) -> Iterator[None]:
        """A part that the page can do without: if it cannot be read, the page says so and shows the others."""
        try:
            yield
        except (ConfigError, TransportError) as error:
            self.missing.append(f"{name} could not be read: {error}")

    @property
    def now(self) -> int:
        """The store's time of the snapshot."""
        return self.snapshot.at

    @property
    def zone(self) -> tzinfo:
        """The time zone in which times are shown; raises Refused."""
        name = self.request.query.get("tz")
        if not name or name == "UTC":
            return UTC
        try:
            return ZoneInfo(name)
        except (ValueError, OSError, KeyError):
            raise Refused(400, f"tz={name} is no time zone; write one as Europe/Amsterdam") from None

    def asked(self, *names: str) -> dict[str, str]:
        """The parameters of the request, all of which must be among these; raises Refused."""
        given = {name: value for name, value in self.request.query.items() if value and name != "tz"}
        unknown = sorted(name for name in given if name not in names and not name.startswith("done"))
        if unknown:
            raise Refused(400, f"this page knows no {unknown[0]}; it takes {', '.join(names) or 'no parameters'}")
        return given

    def queue(self, name: str) -> QueueStats:
        """One queue as it stands; raises Refused for one that is not there."""
        found = self.snapshot.by_name.get(check_name("queue", name))
        if found is None:
            raise Refused(404, f"there is no queue {name}: nothing was ever published to it, or it was deleted")
        return found

    def args(self, task: TaskInfo) -> list[Any]:
        """A task's positional arguments; secret ones are covered if the app knows its handler."""
        handler = self.app.handlers.get(task.handler)
        return task.args if handler is None else covered_by_position(task.args, handler.function, self.hide)

    def url(self, path: str, **query: object) -> str:
        """A link inside the dashboard, in the same time zone."""
        return link(self.request, path, **query)


def queue_path(queue: str) -> str:
    """The path of a queue's page.

    Slashes and a leading dot, which browsers and proxies would resolve, are written as signs that no name has.
    """
    return f"/queues/{re.sub(r'^[.]', '!', queue).replace('/', '~')}"


def queue_in(part: str) -> str:
    """The queue that is meant by this part of such a path."""
    return part.replace("!", ".").replace("~", "/")


def link(request: Request, path: str, /, **query: object) -> str:
    """The address of a page of this dashboard."""
    given = {name: str(value) for name, value in query.items() if value not in (None, "")}
    if zone := request.query.get("tz"):
        given["tz"] = zone
    return quote(request.root + path, safe="/:") + (f"?{urlencode(given)}" if given else "")


def leads_back(request: Request, place: str, **done: object) -> str:
    """The address of the page that a form was on. Whatever ``place`` says, that is one of ours."""
    path, _, given = place.partition("?")
    query = {name: value for name, value in parse_qsl(given) if not name.startswith("done") and name != "tz"}
    return link(request, "/" + path.lstrip("/\\"), **query, **done)


def number_of(text: str, name: str, low: int, high: int) -> int:
    """A whole number out of a request; raises Refused."""
    if not text.isascii() or not text.isdigit() or len(text) > 19 or not low <= int(text) <= high:
        raise Refused(400, f"{name} is not a whole number from {low:,} to {high:,}")
    return int(text)
