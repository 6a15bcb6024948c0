"""Settings from around the program. One table: what is not given as an argument comes from the environment
(``TASKMQ_LEASE``), else from ``[tool.taskmq]`` of ./pyproject.toml (``lease``), else it has its default.

Ranges are checked by those who use the values (``Config``, ``worker/options.py``); here a text becomes a value.
"""

from __future__ import annotations

import difflib
import os
from collections.abc import Callable, Mapping
from dataclasses import fields
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from taskmq._utils.validation import short
from taskmq.errors import ConfigError, InvalidArgument
from taskmq.options import refuse_unknown
from taskmq.queue import QueueConfig

KIB = 1024
DEFAULT_URL = "sqlite:///taskmq.db"
PREFIX = "TASKMQ_"
SECTION = "[tool.taskmq]"


# ── how a value is read: each takes the text of a variable, and what TOML has ────────────────────────────────────────


def _wrong(value: Any, what: str) -> InvalidArgument:
    return InvalidArgument(f"{short(value)} {what}")


def _text(value: Any) -> str:
    if not isinstance(value, str):
        raise _wrong(value, "is not text")
    return value


def _duration(value: Any) -> float | str:
    if isinstance(value, bool) or not isinstance(value, int | float | str):
        raise _wrong(value, 'is no duration, e.g. 30 or "5m"')
    return value


def _number(value: Any) -> int:
    if isinstance(value, str) and value.isascii() and value.isdigit():
        return int(value[:19])
    if type(value) is not int:
        raise _wrong(value, "is not a whole number")
    return value


def _number_or_auto(value: Any) -> int | str:
    return "auto" if value == "auto" else _number(value)


def _flag(value: Any) -> bool:
    word = str(value).lower()
    if word not in ("true", "false", "1", "0"):
        raise _wrong(value, "is neither true nor false")
    return word in ("true", "1")


def _names(value: Any) -> str | list[str]:
    if isinstance(value, dict):
        raise _wrong(value, "should be a list of names; settings of a queue go into [tool.taskmq.queue.NAME]")
    return value if isinstance(value, list) else _text(value)


def _queues(value: Any) -> dict[str, QueueConfig]:
    if isinstance(value, str):
        import json

        try:
            value = json.loads(value)
        except ValueError:
            raise _wrong(value, 'is not JSON such as {"mail": {"max_running": 5}}') from None
    if not isinstance(value, dict) or not all(isinstance(settings, dict) for settings in value.values()):
        raise _wrong(value, "does not map names of queues to their settings")
    for settings in value.values():
        refuse_unknown("queue setting", settings, (field.name for field in fields(QueueConfig)))
    return {name: QueueConfig(**settings) for name, settings in value.items()}


def _one_of(*words: str) -> Callable[[Any], str]:
    def read(value: Any) -> str:
        if value not in words:
            raise _wrong(value, f"is none of {', '.join(words)}")
        return str(value)

    return read


# ── the table ────────────────────────────────────────────────────────────────────────────────────────────────────────


class Setting(NamedTuple):
    """How it is read, and what it is when nobody names it."""

    read: Callable[[Any], Any]
    default: Any = None


LOG_LEVELS = ("debug", "info", "warning", "error")
LOG_FORMATS = ("text", "json")

APP = {
    "url": Setting(_text, DEFAULT_URL),
    "namespace": Setting(_text, "default"),
    "lease": Setting(_duration, 30.0),
    "queue": Setting(_queues, {}),  # Config.queues
    "max_payload": Setting(_number, 256 * KIB),
    "max_result": Setting(_number, 256 * KIB),
    "grace": Setting(_duration, 25.0),
    "misfit_wait": Setting(_duration, 3600.0),
}
"""The settings of ``Config``."""
WORKER = {
    "queues": Setting(_names),
    "concurrency": Setting(_number),
    "pool": Setting(_text, "threads"),
    "prefetch": Setting(_number_or_auto, "auto"),
    "name": Setting(_text),
    "apply_config": Setting(_flag, False),
    "max_tasks_per_child": Setting(_number),
    "max_memory_per_child": Setting(_number),
    "import_as": Setting(_text),
}
"""The options of ``Worker``, whose ``grace`` is the app's."""
COMMANDS = {
    "app": Setting(_text),
    "metrics": Setting(_text),
    "log_level": Setting(_one_of(*LOG_LEVELS)),
    "log_format": Setting(_one_of(*LOG_FORMATS)),
}
"""What only commands need."""
SETTINGS = APP | WORKER | COMMANDS


def find(name: str) -> Any:
    """The value of a setting that was not given as an argument; raises ConfigError for one that cannot be read."""
    found = named(name)
    return SETTINGS[name].default if found is None else found


def named(name: str) -> Any:
    """The same without the default: None when nobody names it."""
    variable = PREFIX + name.upper()
    section, path = _project()  # always: a key that means nothing is refused, whatever is asked for
    if text := os.environ.get(variable):
        return _read(name, text, variable)
    _refuse_misspelled(variable)
    return _read(name, section[name], f"{SECTION} {name} in {path}") if name in section else None


def complete(**given: Any) -> dict[str, Any]:
    """These arguments, and for each that is None what ``find`` says."""
    return {name: find(name) if value is None else value for name, value in given.items()}


def _read(name: str, value: Any, place: str) -> Any:
    try:
        return SETTINGS[name].read(value)
    except InvalidArgument as error:
        raise ConfigError(f"{place}: {error}") from None


# ── the environment ──


def _refuse_misspelled(missing: str) -> None:
    """Raise ConfigError for a variable that was surely meant to be this one, before another value is used instead.

    Only for near misses: others may belong to programs around us, as TASKMQ_PORT, which Kubernetes sets for a service
    called taskmq.
    """
    others = [name for name in os.environ if "MQ" in name and name.removeprefix(PREFIX).lower() not in SETTINGS]
    near = difflib.get_close_matches(missing, others, n=1, cutoff=0.9)
    if near:
        raise ConfigError(f"the environment has {near[0]}, which means nothing: did you mean {missing}?")


# ── the project ──


def _project() -> tuple[Mapping[str, Any], Path]:
    """The section of ./pyproject.toml, and the file's path."""
    path = Path("pyproject.toml").absolute()
    try:
        state = path.stat()
        return _section(path, state.st_mtime_ns, state.st_size), path
    except OSError:  # there is none, or none for us
        return {}, path


@lru_cache(1)
def _section(path: Path, _changed: int, _size: int) -> Mapping[str, Any]:
    text = path.read_bytes()
    if b"taskmq" not in text:  # most projects': nothing of it is our affair
        return {}
    import tomllib

    try:
        section = tomllib.loads(text.decode()).get("tool", {}).get("taskmq", {})
        keys = section.keys()
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, AttributeError) as error:
        raise ConfigError(f"{path} cannot be read: {error}") from error
    refuse_unknown(f"setting of {SECTION} in {path} called", keys, SETTINGS, ConfigError)
    return section  # type: ignore[no-any-return]


__all__ = ["APP", "COMMANDS", "DEFAULT_URL", "SETTINGS", "WORKER", "complete", "find", "named"]
