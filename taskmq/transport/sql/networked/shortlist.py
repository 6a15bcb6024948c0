"""Very many busy queues on a database server: a claim looks into those only that can matter to it.

A look into a queue's lines costs many times as much as reading its row. The rows tell the order of turns within a
band, so the shortlist has the queues whose rows come first in the band that is being worked off, and the leader of that
band. To these come all that may upset the order: those in which something is due or more urgent, which indexes over all
queues find, and those with limits or rates.

What is remembered from the claim before is a guess, and each look checks it: a wrong one costs time, never a turn. So
writers have nothing to report, whichever version of taskmq they are. Where the check fails, or ``taskmq migrate up``
has not made the indexes yet, all queues are looked at (statements/queue_ranking.py). So they are whenever the
subscription is read again: every five seconds, and when one of its queues gets a new handler.

Rejected: *a ranking that follows changes*, as on SQLite. Earlier versions would not report theirs, and triggers need
rights on MySQL that applications seldom have. *An index of queues by service*: every claim would have to keep it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple
from weakref import WeakKeyDictionary

from taskmq._utils.validation import MAX_PRIORITY
from taskmq.policy.claim import CATCH_UP
from taskmq.policy.queue_ranking import Line, in_turn
from taskmq.transport.sql.constants import SHORTLIST_INDEXES
from taskmq.transport.sql.rows import Found
from taskmq.transport.sql.statements.dialect import Dialect
from taskmq.transport.sql.statements.queue_ranking import (
    PAGE,
    REST,
    Ask,
    Crowd,
    Numbers,
    Row,
    found,
    given_lines,
    newest_of,
    only_heads,
    standing,
)
from taskmq.transport.sql.statements.shortlist import AWAY, DUE_AT_ONCE, IN_BAND, STRANGER, Statements, count_unsure

FEWEST = 200
"""With fewer queues a shortlist saves little, and its indexes over all queues may cost more than that."""
SPREAD = 25
"""Rows are read from the first queue of a subscription to its last: at most so many for each of its own."""
TRIES, GROWTH = 4, 4
"""How often a look corrects its guess, and how many times as many extra rows it reads after each correction."""
PAGES = 3
"""Pages of urgent tasks that are read however few the queues are."""
EXTRA_ROWS = 2
"""So many more rows are read than the look before needed."""


class Rank(NamedTuple):
    """A queue's row. ``sure``: it has no limit and no rate."""

    service: float
    name: str
    number: int
    sure: int


class _Band(NamedTuple):
    """The queues that are taken to have nothing in a band; and the same as parameters, with their lines."""

    priority: int
    away: frozenset[int]
    marks: str
    given: dict[str, str]


@dataclass(frozen=True)
class Guess:
    """The ``band`` that is being worked off, its ``top`` service, who has that, and how many rows will be of no use."""

    band: _Band
    top: float
    leader: frozenset[int] = frozenset()
    spare: int = EXTRA_ROWS
    has_held: bool = False


class ShortlistedCrowd(Crowd, ABC):
    """A crowd that makes shortlists for claims which take whatever comes."""

    def __init__(self, dialect: Dialect, namespace: str, statements: Statements) -> None:
        super().__init__(dialect, namespace)
        self._statements = statements
        self._listed = standing(dialect, given_lines(dialect), first_only=False)
        self._heads = only_heads(dialect, given_lines(dialect))
        self._unsure = count_unsure(dialect)
        self._guesses: WeakKeyDictionary[Numbers, Guess] = WeakKeyDictionary()
        self._rests: WeakKeyDictionary[Numbers, int] = WeakKeyDictionary()
        """Looks that go without a shortlist, after one has failed at once."""

    @abstractmethod
    def _front(self, ask: Ask, known: Numbers, guess: Guess, most: int) -> list[Rank]:
        """The first rows in this order: queues that are not sure; then those of the band that are not paused, first
        from the greatest service down to just above the guessed top, then in the order of turns under that top.
        """

    def first(self, ask: Ask, names: Sequence[str], most: int, now: int) -> Found:
        """As ``look``; but where there are ``most`` lines, it may leave out what is not due ``now``."""
        known = self._numbers(ask, names)
        guess = self._guesses.get(known)
        if guess is not None and (some := self._shortlist(ask, known, guess, most, now)) is not None:
            return some
        if guess is not None and not guess.has_held:
            self._rests[known] = REST
        self._guesses.pop(known, None)
        some = self.look(ask, names, most, sure=True)
        known = self._numbers(ask, names)
        if rest := self._rests.get(known):
            self._rests[known] = rest - 1
        elif len(some.first) == most and known.crowded:
            if guess := self._first_guess(ask, known, some.first[-1]):
                self._guesses[known] = guess
            else:
                self._rests[known] = REST
        return some

    def _first_guess(self, ask: Ask, known: Numbers, last: Line) -> Guess | None:
        """For the band of the last line that was wanted; None where no shortlist can be made, or none would pay."""
        if len(known.queues) < FEWEST or _span(known) > SPREAD * len(known.queues):
            return None
        ((indexes,),) = self._ask(ask, self._statements.indexed)
        ((unsure,),) = self._ask(ask, self._unsure, queues=known.given["queues"])
        if indexes < len(SHORTLIST_INDEXES) or unsure > known.few:
            return None
        nobody = _Band(last.band, frozenset(), STRANGER * _span(known), {})
        return Guess(self._regroup(known, nobody, frozenset(known.queues)), last.top, spare=unsure + EXTRA_ROWS)

    def _shortlist(self, ask: Ask, known: Numbers, guess: Guess, most: int, now: int) -> Found | None:
        """The state of the queues that matter, or None if all must be looked at."""
        above = range(MAX_PRIORITY - guess.band.priority)
        news = self._ask(ask, self._statements.news, **known.bounds, now=now, heads=above)
        due = {queue: count for kind, queue, count, _ in news if kind == "due"}
        if self._caught_up(ask, known, newest_of(news)) is not known or sum(due.values()) >= DUE_AT_ONCE:
            return None
        urgent = self._urgent(ask, known, above, most) if any(row[0] == "urgent" for row in news) else set()
        if urgent is None:
            return None
        guess = replace(guess, band=self._with_arrivals(ask, known, guess.band))
        for _ in range(TRIES):
            some, guess = self._try(ask, known, guess, urgent, known.queues.keys() & due, most)
            if some is not None:
                self._guesses[known] = replace(guess, has_held=True)
                return some if len(some.first) == most else None
        return None

    def _urgent(self, ask: Ask, known: Numbers, above: range, most: int) -> set[int] | None:
        """The queues with tasks whose keys begin with one of these, page by page; None: they are too many."""
        met: set[int] = set()
        pages = [(above, known.bounds)]
        for _ in range(PAGES + len(known.queues) // (2 * PAGE)):
            heads, bounds = pages.pop()
            rows = sorted(map(tuple, self._ask(ask, self._statements.urgent, **bounds, heads=heads)))
            met |= known.queues.keys() & {queue for _, queue, _ in rows}
            if len(met) > most + PAGE:
                break
            if sum(count for _, _, count in rows) == PAGE:
                head, queue, _ = rows[-1]
                if head + 1 in heads:
                    pages.append((range(head + 1, heads.stop), known.bounds))
                pages.append((range(head, head + 1), bounds | {"queue_id_above": queue}))
            if not pages:
                return met
        return None

    def _with_arrivals(self, ask: Ask, known: Numbers, band: _Band) -> _Band:
        """The band with those that were away and have something in it now."""
        if not band.away:
            return band
        statement = self._statements.arrivals if band.priority else self._statements.any_arrivals
        rows = self._ask(ask, statement, **known.bounds, **band.given, head=MAX_PRIORITY - band.priority)
        return self._regroup(known, band, band.away - {known.handlers[-n] if n < 0 else n for (n,) in rows})

    def _regroup(self, known: Numbers, band: _Band, away: frozenset[int]) -> _Band:
        if away == band.away:
            return band
        marks, first = bytearray(band.marks, "ascii"), known.bounds["queue_id_above"] + 1
        for queue in away ^ band.away:
            marks[queue - first] = ord(AWAY if queue in away else IN_BAND)
        lanes = [-handler for queue in away for handler in known.queues[queue]]
        given = {"queues": self._dialect.pack_given(away), "lanes": self._dialect.pack_given(lanes)}
        return _Band(band.priority, away, marks.decode(), given)

    def _try(
        self, ask: Ask, known: Numbers, guess: Guess, urgent: set[int], due: set[int], most: int
    ) -> tuple[Found | None, Guess]:
        """How the queues stand in the band and above it, unless the guess was too far off; and a better guess."""
        band, wanted = guess.band, most + guess.spare
        read = self._front(ask, known, guess, wanted)
        front = {queue.name: queue for queue in read}
        listed = urgent.union(due, guess.leader, (queue.number for queue in front.values()))
        given = self._pack(known.handlers, {"queues": listed, "lines": known.lines_of(listed)})
        statement = self._listed if due or not all(queue.sure for queue in read) else self._heads
        rows = [*map(Row._make, self._ask(ask, statement, **given, sure=1))]
        lines = in_turn(  # by the services that made the front, though others may have claimed since
            (row.band, front.get(row.name, row).service, row.name)
            for row in rows
            if row.is_line and row.band >= band.priority
        )
        some = found(lines, [row for row in rows if not row.is_line], most)
        better = self._corrected(known, guess, read, lines)
        if len(read) < wanted or (len(some.first) == most and _is_conclusive(some.first[-1], read[-1], guess)):
            return some, better
        return None, replace(better, spare=GROWTH * better.spare)

    def _corrected(self, known: Numbers, guess: Guess, read: Sequence[Rank], lines: Sequence[Line]) -> Guess:
        """The guess after a look that has read these rows and found these lines."""
        band, busy = guess.band, {line.name for line in lines}
        if gone := {queue.number for queue in read if queue.sure and queue.name not in busy}:
            band = self._regroup(known, band, band.away | gone)
        spare = len(gone) + sum(not queue.sure for queue in read) + EXTRA_ROWS
        for line in reversed(lines):
            if line.band == band.priority and line.service == line.top:
                return Guess(band, line.top, frozenset([known.id_of[line.name]]), spare)
        return Guess(band, guess.top, spare=spare)


def _is_conclusive(line: Line, last: Rank, guess: Guess) -> bool:
    """Whether a line and its top are right, whatever the queues are whose rows come behind the ``last`` one read."""
    if not last.sure:  # more queues with limits may follow
        return False
    if line.band > guess.band.priority:  # all queues above the band are listed
        return True
    floor = line.top - CATCH_UP
    has_leader = last.service <= guess.top <= line.top  # no unread queue was served more
    same_order = line.top == guess.top or last.service > floor  # a higher floor lifts no unread queue
    is_ahead = (max(line.service, floor), line.name) <= (max(last.service, floor), last.name)
    return has_leader and same_order and is_ahead


def _span(known: Numbers) -> int:
    return known.bounds["queue_id_last"] - known.bounds["queue_id_above"]
