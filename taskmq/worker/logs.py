"""Logging of a process that is a worker, or the child of one, and nothing else. A library must not touch the root.

What the program has set up itself holds. Where it has set up nothing, all goes to stderr.
"""

from __future__ import annotations

import logging
import time

from taskmq.logs import JsonFormatter, TextFormatter

log = logging.getLogger("taskmq.worker")

_format: str | None = None


def log_to_stderr(level: int | str | None, form: str | None) -> None:
    """Log to stderr, in UTC, unless the program has set up logging; to be called when it has been imported.

    ``level`` (None: info) then is that of the worker's own lines, if it is given. ``form`` is ``"text"`` or ``"json"``.
    """
    global _format
    ours = logging.getLogger("taskmq")
    loggers = [one for one in logging.root.manager.loggerDict.values() if isinstance(one, logging.Logger)]
    for logger in loggers:
        if logger.name.startswith("taskmq"):
            logger.disabled = False  # dictConfig disables all that it does not name: nobody means ours
    if ours.hasHandlers():
        if level is not None:
            ours.setLevel(level)
        if form is not None:
            log.warning("the app sets up logging itself, and its format holds; taskmq.logs.JsonFormatter writes JSON")
        return
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if form == "json" else _text())
    # Where other loggers have handlers of their own, one at the root would write their lines a second time.
    others = any(not isinstance(one, logging.NullHandler) for logger in loggers for one in logger.handlers)
    place = ours if others else logging.root
    place.addHandler(handler)
    place.setLevel("INFO" if level is None else level)
    requests = logging.getLogger("httpx2")  # a line for each, several a second, where the store is a server
    if place is logging.root and requests.level == logging.NOTSET and not place.isEnabledFor(logging.DEBUG):
        requests.setLevel(logging.WARNING)
    _format = form


def format_in_use() -> str | None:
    """What child processes are to be told as ``form``."""
    return _format


def _text() -> logging.Formatter:
    formatter = TextFormatter("%(asctime)s.%(msecs)03dZ %(levelname)-7s %(name)s: %(message)s", "%Y-%m-%dT%H:%M:%S")
    formatter.converter = time.gmtime
    return formatter


__all__ = ["format_in_use", "log_to_stderr"]
