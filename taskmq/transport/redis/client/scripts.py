"""The scripts: ``lua/*.lua`` and what they include, combined into one library.

A function library (Redis 7, Valkey) is loaded once, and its closures stay. Plain scripts would create them again for
every call, about 130 of them: 35 µs, where the work itself takes ten. If a server has no libraries, or the user may not
load them, it gets each script by EVALSHA, with the whole library in front of it.

The library's name contains a digest of its text, so several versions of taskmq can use one server.

When the server's memory is full, only scripts that publish are refused. All others must go on, because they free
memory. In a library a flag says so. Plain scripts of Redis 6.2 have no flags, but once a script has written something
it is not refused any more: so they begin by deleting a key that never exists.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Sequence
from functools import cache
from importlib import resources
from typing import Any, NamedTuple

_INCLUDE = re.compile(r"^-- @include (\w+)", re.MULTILINE)
_COMMENT = re.compile(r"^\s*--.*\n|\s+-- .*$|^\s*\n", re.MULTILINE)
_BODY = "-- @body\n"
"""Above this line are a script's functions, which are created once and not for every call."""
_FOLDER = resources.files("taskmq.transport.redis") / "lua"

LIBRARY = "taskmq_"
"""How the names of all versions' libraries begin."""
_READING = frozenset(("has_work", "stats", "untidy"))
_GROWING = frozenset(("publish", "schedule", "start"))


class Script(NamedTuple):
    """A script of the library.

    ``function``     its name as a function on the server
    ``text``, ``sha``  the plain script, and its digest for EVALSHA
    ``writes``       whether it may write
    """

    name: str
    function: bytes
    text: bytes
    sha: bytes
    writes: bool


class Call(NamedTuple):
    """A call of a script.

    ``keys``  in a cluster the keys that say in which slot it works (include/base.lua), and ``home``, whose slot it is
    """

    script: Script
    args: Sequence[Any]
    keys: tuple[bytes, ...] = ()
    home: str = ""


class Library(NamedTuple):
    """All scripts. ``text`` is the Lua code that defines ``enter_script(name, KEYS, ARGV)``."""

    text: str
    digest: str
    scripts: tuple[str, ...]

    @property
    def name(self) -> str:
        """What the server calls it."""
        return f"{LIBRARY}{self.digest}"

    def source(self) -> bytes:
        """The text for FUNCTION LOAD."""
        registered = "\n".join(
            f"redis.register_function{{function_name='{self.function(name)}', flags={{{_flags(name)}}}, "
            f"callback=function(KEYS, ARGV) return enter_script('{name}', KEYS, ARGV) end}}"
            for name in self.scripts
        )
        return f"#!lua name={self.name}\n{self.text}{registered}\n".encode()

    def function(self, name: str) -> str:
        """A script's name as a function on the server."""
        return f"{self.name}_{name}"


def _flags(name: str) -> str:
    if name in _READING:
        return "'no-writes'"
    return "" if name in _GROWING else "'allow-oom'"


@cache
def library() -> Library:
    """The library, combined from the files: first the includes, in the order of the list in ``include/base.lua``."""
    names = tuple(sorted(file.name.removesuffix(".lua") for file in _FOLDER.iterdir() if file.name.endswith(".lua")))
    parts = [_read(f"include/{name}") for name in _INCLUDE.findall(_read("include/base"))]
    for name in names:
        made_once, _, body = _read(name).rpartition(_BODY)
        parts.append(f"do\n{made_once}\nrun.{name} = function(ARGV)\n{body}\nend\nend\n")
    text = _COMMENT.sub("", "".join(parts))
    return Library(text, hashlib.sha256(text.encode()).hexdigest()[:12], names)


def _read(name: str) -> str:
    return (_FOLDER / f"{name}.lua").read_text(encoding="utf-8")


@cache
def script(name: str) -> Script:
    """The script ``lua/<name>.lua``."""
    whole = library()
    opening = "" if name in _READING | _GROWING else "redis.call('DEL', KEYS[2] or ARGV[1] .. 'none')\n"
    text = f"{whole.text}{opening}return enter_script('{name}', KEYS, ARGV)\n".encode()
    sha = hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
    return Script(name, whole.function(name).encode(), text, sha, name not in _READING)
