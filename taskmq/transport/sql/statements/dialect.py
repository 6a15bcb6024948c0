"""One text for all engines: the statements that are not on the hot path, and how each engine writes their parameters.

In such a text ``:name`` is a value, ``IN @name`` asks for one of a list, ``IN #name`` for one of a list of numbers, and
``ALONG name`` after a table selects an index. ``JOIN table alias LOOKUP a=b`` is an inner join that must run as one
index lookup for each row on its left. An engine's ``Dialect`` translates the statement once, and packs the values.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

_LIST = re.compile(r"IN @(\w+)")
_INDEX = re.compile(r" ALONG (\w+)")
_LOOKUP = re.compile(r"((?:CROSS )?JOIN) (\w+) (\w+) LOOKUP ([\w.]+=[\w.]+|\([^()]*\))")
"""Only the condition after LOOKUP can use an index. Put a longer one in parentheses."""
_NUMBERS = re.compile(r"IN #(\w+)")
_VALUE = re.compile(r"(?<![:\w]):(\w+)")


@dataclass(frozen=True, kw_only=True, eq=False)
class Dialect:
    """How an engine spells what engines spell differently.

    ``value`` ``among``   a parameter by name, and "is one of the list" of that name
    ``numbers``           the same of a list of numbers, where it differs
    ``along``             takes an index by name, where the planner may take another one
    ``lookup``            the ``re.sub`` template for ``LOOKUP``; its groups are join, table, alias and condition
    ``rows``              whether rows can be compared, ``(a, b) > (1, 2)``, along an index of them
    ``pack``              a list as the driver takes it
    ``same``              equal, NULL to NULL included
    ``lock`` ``skip``     at the end of a SELECT: lock its rows; lock those that nobody else has locked
    ``has_tag``           whether the JSON array ``t.tags`` has the value ``:tag``
    ``counts``            the tables whose sum is the count of a handler's tasks
    ``least``             the function for the least of several values
    ``given``             the numbers of a parameter as a table ``g`` with the column ``n``, packed by ``pack_given``
    ``steps``             whether it has partial indexes, and steps through them from queue to queue (skip_scan.py)
    ``keyed``             who has the keys ``:keys`` of a queue, where the common text may be planned badly
    """

    value: Callable[[str], str]
    among: Callable[[str], str]
    pack: Callable[[Iterable[Any]], Any]
    same: str
    lock: str
    skip: str
    has_tag: str
    least: str
    given: Callable[[str], str]
    pack_given: Callable[[Iterable[int]], str]
    steps: bool = True
    counts: tuple[str, ...] = ("taskmq_counts",)
    keyed: str | None = None
    numbers: Callable[[str], str] | None = None
    along: Callable[[str], str] = lambda name: ""
    lookup: str = r"\1 \2 \3 ON \4"
    rows: bool = True
    _known: dict[str, str] = field(default_factory=dict)

    def text(self, statement: str) -> str:
        """The statement in the engine's spelling."""
        known = self._known.get(statement)
        if known is None:
            along = _INDEX.sub(lambda match: self.along(match[1]), _LOOKUP.sub(self.lookup, statement))
            numbers = _NUMBERS.sub(lambda match: (self.numbers or self.among)(match[1]), along)
            lists = _LIST.sub(lambda match: self.among(match[1]), numbers)
            known = self._known[statement] = _VALUE.sub(lambda match: self.value(match[1]), lists)
        return known

    def behind(self, columns: Sequence[str], names: Sequence[str], backwards: bool) -> str:
        """Whether these columns come after the values of these names, in this order."""
        sign = "<" if backwards else ">"
        if self.rows:
            return f"({', '.join(columns)}){sign}({', '.join(f':{name}' for name in names)})"
        first, *columns = columns
        condition = f"{first}{sign}:{names[0]}"
        return (
            f"({condition} OR {first}=:{names[0]} AND {self.behind(columns, names[1:], backwards)})"
            if columns
            else (condition)
        )

    def values(self, parameters: Mapping[str, Any]) -> dict[str, Any]:
        """The parameters as the driver takes them."""
        return {
            name: value if value is None or isinstance(value, (str, int, float)) else self.pack(value)
            for name, value in parameters.items()
        }
