"""Work out which includes a Lua file uses. ``python -m tests.transport.redis.lua_includes`` updates the headers."""

from __future__ import annotations

import re
import textwrap
from pathlib import Path

from taskmq.transport.redis.client import scripts

FOLDER = Path(scripts.__file__).parents[1] / "lua"
INCLUDES = re.findall(r"^-- @include (\w+)", (FOLDER / "include/base.lua").read_text(encoding="utf-8"), re.MULTILINE)
FILES = [*sorted(FOLDER.glob("*.lua")), *(FOLDER / f"include/{name}.lua" for name in INCLUDES[1:])]

_COMMENT_OR_STRING = re.compile(r"""--.*|'(?:\\.|[^'\\])*'|"(?:\\.|[^"\\])*\"""")
_DECLARATION = re.compile(r"\b(?:local (?:function )?|for )(\w+(?:,\s*\w+)*)|\bfunction[\w .:]*\(([^)]*)\)")
_TOP_LEVEL_TOKEN = re.compile(r"\blocal (?!function)(\w+(?:,\s*\w+)*)|\blocal function (\w+)|\b(\w+)\b")
_USE = re.compile(r"(?<![\w.:])([A-Za-z_]\w*)\b(\.\w+)?(?!\s*=[^=])")
_MEMBER = re.compile(r"^(?:function )?(\w+\.\w+)(?:\(| =)", re.MULTILINE)
_HEADER_LINES = re.compile(r"^-- includes  .*\n(?:--           \S.*\n)*", re.MULTILINE)


def _code(path: Path) -> str:
    return _COMMENT_OR_STRING.sub(" ", path.read_text(encoding="utf-8"))


def _exports(include: str) -> set[str]:
    """Return the variables that an include declares outside every block, and the members that it adds to tables."""
    code = _code(FOLDER / f"include/{include}.lua")
    names, depth = set(_MEMBER.findall(code)), 0
    for variables, function, word in _TOP_LEVEL_TOKEN.findall(code):
        if depth == 0:
            names.update(re.findall(r"\w+", variables or function))
        depth += bool(function) + (word in ("function", "do", "if", "repeat")) - (word in ("end", "until"))
    return names


_INCLUDE_BY_NAME = {name: include for include in INCLUDES for name in _exports(include)}


def used_includes(path: Path) -> list[str]:
    """Return the includes whose variables a file reads, in the library's order."""
    code = _code(path)
    declarations = _DECLARATION.findall(code) + _DECLARATION.findall(code.replace("local function", "function"))
    own_variables = set(re.findall(r"\w+", " ".join(map(" ".join, declarations))))
    includes = {
        _INCLUDE_BY_NAME.get(variable + member) or _INCLUDE_BY_NAME.get(variable)
        for variable, member in _USE.findall(code)
        if variable not in own_variables
    }
    return [include for include in INCLUDES if include in includes and path != FOLDER / f"include/{include}.lua"]


def with_current_includes(path: Path) -> str:
    """Return a file's text with its list of includes at the end of the first comment."""
    header, _, body = _HEADER_LINES.sub("", path.read_text(encoding="utf-8")).partition("\n\n")
    lines = textwrap.wrap(
        ", ".join(used_includes(path)), 120, initial_indent="-- includes  ", subsequent_indent="--           "
    )
    return "\n".join([header.removesuffix("\n--"), *(["--", *lines] if lines else []), "", body])


if __name__ == "__main__":
    for file in FILES:
        file.write_text(with_current_includes(file), encoding="utf-8")
