"""A store, or whatever else, that fails for a while: how long to wait before the next try, and what to say about it.

A running worker takes a ConfigError of its store for an outage, too: a password that was changed there first, a right
that a restart has forgotten, tables that are still to be made. An operator mends that while the worker lives.
"""

from __future__ import annotations

import logging
import random
import re
from math import inf
from threading import Lock

from taskmq._utils.clock import monotonic
from taskmq.errors import ConfigError, TransportError

FAILURES = (TransportError, ConfigError)
"""What a store raises that may work again."""

QUIET = 10.0
"""Seconds after which a part that has not failed again does not count: it may have nothing to ask."""

_NUMBER = re.compile(r"\d+")
_QUOTED = re.compile(r"\(.*\)|: [^;]*;")
"""The server's own words in an error. They name the table or command that met the fault, so they vary."""

log = logging.getLogger("taskmq.worker")


def without_numbers(error: BaseException) -> str:
    """What an error says, the same whichever process, port or moment it names."""
    return _NUMBER.sub("", str(error))


def pause(failures: int, first: float, longest: float) -> float:
    """Seconds until the next try after so many failures in a row: ``first``, doubled with each, at random by half."""
    return min(longest, first * 2.0 ** min(failures - 1, 10)) * random.uniform(0.5, 1.0)


class Trouble:
    """What the parts of a worker say together of their store: each thing that is wrong once, and once that it is over.

    They meet one fault with different words, so the first of them to meet what does not pass by itself speaks for all
    while it goes on failing.
    """

    def __init__(self) -> None:
        self.failures = 0
        self._mutex = Lock()
        self._failed: dict[str, float] = {}
        self._speaker = ""
        self._told: set[str] = set()
        self._tries = 0

    def begins(self, part: str, error: BaseException) -> bool:
        """A part has failed. Whether that is news."""
        with self._mutex:
            self.failures += 1
            news, now = not self._failed, monotonic()
            if not getattr(error, "retryable", False):
                if now - self._failed.get(self._speaker, -inf) > QUIET:
                    self._speaker = part
                reason = _QUOTED.sub("", without_numbers(error))
                news = news or (part == self._speaker and reason not in self._told)
                self._told.add(reason)
            self._failed[part] = now
            self._tries += 1
            return news

    def ends(self, part: str) -> int:
        """A part does not fail. How many tries have failed, if no other part does and that is news, else 0."""
        if not self._failed:
            return 0
        with self._mutex:
            self._failed.pop(part, None)
            if any(monotonic() - at < QUIET for at in self._failed.values()):
                return 0
            tries, self._tries = self._tries, 0
            self._failed.clear()
            self._told.clear()
            return tries


class Outage:
    """The failures in a row of ``what``. What is news is a warning, the others are for debugging, and the end is told
    once.

    ``failures``  how many, since it last was ``over``
    ``trouble``   what it shares with others that fail for the same reason
    """

    def __init__(self, what: str, first: float, longest: float, trouble: Trouble | None = None) -> None:
        self.failures = 0
        self._trouble = trouble or Trouble()
        self._what = what
        self._first = first
        self._longest = longest

    def failed(self, error: BaseException, detail: str = "", *, at_most: float = inf) -> float:
        """It has failed, once more; answers how many seconds to wait, ``at_most`` so many."""
        self.failures += 1
        seconds = min(at_most, pause(self.failures, self._first, self._longest))
        news = self._trouble.begins(self._what, error)
        also = f"{detail}, " if detail else ""
        level = logging.WARNING if news else logging.DEBUG
        log.log(level, "%s fails (%s); %snext try in %.2f s", self._what, error, also, seconds)
        return seconds

    def over(self) -> None:
        """It has not failed."""
        self.failures = 0
        tries = self._trouble.ends(self._what)
        if tries:
            log.info("%s answers again after %d failed tries", self._what, tries)


__all__ = ["FAILURES", "Outage", "Trouble", "pause"]
