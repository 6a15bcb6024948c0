"""Passwords that change: the URL options ``password_file`` and ``password_callback``.

They are URL options so that workers, commands and the server all get the password in the same way.
"""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from taskmq._utils.urls import mask_secrets
from taskmq.errors import ConfigError
from taskmq.transport.reconnect import RecoverableConfigError

PASSWORD_OPTIONS = ("password_file", "password_callback")
MAX_PASSWORD_BYTES = 65_536
_IMPORT_PATH = re.compile(r"[^\W\d][\w.]*:[^\W\d][\w.]*")


def password_source(shown: str, options: Mapping[str, str], has_password: bool) -> Callable[[], dict[str, str]]:
    """Return a function to call for each new connection, which returns the ``password`` argument of the driver.

    Its result is empty if the URL has neither option. ``shown`` is the URL without secrets.
    """
    given = [name for name in PASSWORD_OPTIONS if name in options]
    if not given:
        return dict
    if len(given) > 1 or has_password:
        raise ConfigError(f"{shown}: give only one of a password, password_file and password_callback")
    value = options[given[0]]
    if given == ["password_file"]:
        return partial(_current, f"{shown}: the password file", partial(_read_file, Path(value).absolute()))
    if not _IMPORT_PATH.fullmatch(value):
        raise ConfigError(f"{shown}: password_callback must name a function as module:function")
    return partial(_current, f"{shown}: the password callback {value}", lambda: pkgutil.resolve_name(value)())


def _read_file(path: Path) -> str:
    with path.open("rb") as file:
        return file.read(MAX_PASSWORD_BYTES).decode().rstrip("\r\n")


def _current(source: str, fetch: Callable[[], object]) -> dict[str, str]:
    """Fetch the password. A failure is recoverable, because a secret may be missing briefly while it is replaced."""
    try:
        password = fetch()
    except Exception as error:
        raise RecoverableConfigError(f"{source} failed: {type(error).__name__}: {mask_secrets(str(error))}") from error
    if not isinstance(password, str):
        raise RecoverableConfigError(f"{source} returned {type(password).__name__}; it must return str")
    if not password or "\0" in password:
        raise RecoverableConfigError(f"{source} gave a password that is empty or contains NUL")
    return {"password": password}
