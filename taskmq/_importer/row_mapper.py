"""How the rows of a file become tasks, each once however often the file is given.

A row without a key of its own gets one made from the source's name (the file's base name, or ``--source-id``), the
handler, the row's content, and which occurrence of that content in the file it is. So:

* the same file again: every row is a duplicate; rows appended since: only these are new;
* the same row twice in one file: two tasks; a row that was inserted, moved or removed disturbs no other row;
* an edited row is a new row; the task of the old one is not taken back;
* a file of another name is another source, unless ``--source-id`` says it is the same.

Line numbers would do without the memory of what was seen (about 100 bytes a row), but then one inserted line would
publish everything below it again. The keys are kept for ``--key-ttl``, which must be longer than the time after which
the same file may come again.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from dataclasses import dataclass
from functools import lru_cache
from typing import IO, TYPE_CHECKING, Any

import msgspec

from taskmq._importer.coercion import Cells
from taskmq._importer.columns import Columns
from taskmq._importer.reader import Reading, Row, RowFault, read_rows
from taskmq._importer.spool import Item
from taskmq.errors import ConfigError, InvalidArgument
from taskmq.message import Message

if TYPE_CHECKING:
    from taskmq.task import BoundTask


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """The rows' file: how to open and read it, how it is called in messages, and whether it can be read twice."""

    open: Callable[[], AbstractContextManager[IO[bytes]]]
    reading: Reading
    name: str
    rereadable: bool


class RowKeys:
    """Keys for the rows of one reading of a source."""

    def __init__(self, source_id: str, handler: str) -> None:
        self._prefix = msgspec.json.encode([source_id, handler])
        self._seen: dict[bytes, int] = {}
        self._encode = msgspec.json.Encoder(order="sorted").encode

    def key(self, row: Row) -> str:
        """The key of this row, which must be the next one of the source."""
        content = hashlib.blake2b(self._prefix + self._encode(row.values), digest_size=16)
        digest = content.digest()
        occurrence = self._seen[digest] = self._seen.get(digest, 0) + 1
        content.update(b"#%d" % occurrence)
        return f"row:{content.hexdigest()}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Recipe:
    """How rows become tasks. ``cells``: the handler's parameters, where its code is at hand."""

    task: BoundTask[..., Any]
    columns: Columns
    source_id: str
    key_ttl: str
    cells: Cells | None = None

    def items(self, source: Source, on_fault: Callable[[RowFault], None] | None = None) -> Iterator[Item]:
        """The tasks of the source, row by row; raises ConfigError for a header and RowFault for a row that is wrong.

        ``on_fault`` takes those of rows that can be read: they are left out then.
        """
        keys = RowKeys(self.source_id, self.task.name)
        task = self.task.using(key="row", key_ttl=self.key_ttl)
        with source.open() as lines:
            table, rows = read_rows(lines, source.reading, self._fits if self.cells and not self.cells.open else None)
            if table is not None:
                names = self._matched(table.header, source.name)
                if names != table.header:
                    rows = (Row(row.line, dict(zip(names, row.values.values(), strict=True))) for row in rows)
            elif self.cells is not None:
                rows = self._respelled(rows)
            arguments_of = self._arguments_of()
            point = table is None or table.layout.separator == ","
            for row in rows:
                try:
                    message = self._message(row, arguments_of(row), keys, point, task)
                except RowFault as fault:
                    if on_fault is None:
                        raise
                    on_fault(fault)
                else:
                    yield row.line, message

    def _respelled(self, rows: Iterator[Row]) -> Iterator[Row]:
        """JSON objects, their names matched as a header's are. What does not fit stays, and its line is told later."""

        @lru_cache(100)
        def matched(names: tuple[str, ...]) -> list[str]:
            try:
                return self._matched(list(names), "")
            except ConfigError:
                return list(names)

        for line, values in rows:
            yield Row(line, dict(zip(matched(tuple(values)), values.values(), strict=True)))

    def _arguments_of(self) -> Callable[[Row], dict[str, Any]]:
        return self.columns.pick(self.cells.accepts if self.cells else None)

    def _fits(self, header: list[str]) -> bool:
        """Whether this is the header: it fits, or would without columns that the handler does not take."""
        try:
            self._matched(header, "")
        except ConfigError:
            cells = self.cells
            return cells is not None and cells.fit_among(self.columns.respelled(header, cells.parameters))
        return True

    def _matched(self, header: list[str], where: str) -> list[str]:
        """The columns' names as the options and the handler spell them; raises ConfigError where they do not fit.

        A header that fits as it stands stays so, and with it the keys of its rows.
        """
        try:
            self._check_header(header, where)
        except ConfigError:
            names = self.columns.respelled(header, self.cells.parameters if self.cells else ())
            if names == header:
                raise
            self._check_header(names, where)
            return names
        return header

    def _check_header(self, header: list[str], where: str) -> None:
        self.columns.check(header, where)
        if self.cells is not None:
            self.cells.check(self._arguments_of()(Row(1, dict.fromkeys(header))), where)

    def _message(
        self, row: Row, arguments: dict[str, Any], keys: RowKeys, point: bool, task: BoundTask[..., Any]
    ) -> Message:
        """``task``: what most rows are published as, but for the key; making one for each would take as long again."""
        if self.cells is not None:
            if self.columns.text:
                arguments = self.cells.convert(row.line, arguments, point)
            else:
                arguments = self.cells.mend(row.line, arguments)
        options = self.columns.options(row)
        key = options.get("key") or keys.key(row)
        try:
            if options:
                return self.task.using(**{"key": key, "key_ttl": self.key_ttl, **options}).message(**arguments)
            return msgspec.structs.replace(task.message(**arguments), key=key)
        except (InvalidArgument, TypeError, ValueError) as error:
            raise RowFault(row.line, self._misfit(arguments) or str(error)) from error

    def _misfit(self, arguments: dict[str, Any]) -> str | None:
        """Where the names of a JSON object do not fit the handler: that, and the option that chooses among them."""
        try:
            if self.cells is not None:
                self.cells.check(arguments, "this object")
        except ConfigError as error:
            return str(error)
        return None
