"""How people are known to ``taskmq web``: by a key that it prints, by a password, or by the header of a proxy.

Sessions are cookies that this process has signed, so they end with it. A cookie says who somebody is and until when.
"""

from __future__ import annotations

import hashlib
import hmac
import ipaddress
import os
import re
import secrets
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Protocol
from urllib.parse import quote, unquote

from taskmq.errors import ConfigError
from taskmq.web.access import Access, check_origin
from taskmq.web.context import link
from taskmq.web.http import Refused, Request, Response, redirect

COOKIE = "taskmq-web"
HOURS_12 = 12 * 3600
_COST = {"n": 1 << 14, "r": 8, "p": 1}
_NAME = re.compile(r"[A-Za-z0-9_.@+-]{1,64}")
_LOCAL = re.compile(r"(localhost|127\.[0-9.]+|\[::1\])(:\d+)?", re.IGNORECASE)


def meant_here(request: Request) -> bool:
    """Whether somebody asks for this machine by its local name.

    A page of another site may have its own name lead here, and a proxy passes on the name that others have asked for.
    """
    return _LOCAL.fullmatch(request.headers.get("host", "")) is not None


class SignIn(Protocol):
    """A way to know people."""

    def access(self, request: Request) -> Access | None:
        """Who asks; None: not known."""
        ...

    def answer(self, request: Request) -> Response | str | None:
        """What somebody gets who is not known: an answer, the error on a form that asks for a password, or nothing."""
        ...


def kept(request: Request, name: str) -> str:
    """What a browser keeps under this name; empty: nothing.

    Cookies of other applications on this host come along, and not all of them are as they should be.
    """
    pairs = (pair.partition("=") for pair in request.headers.get("cookie", "").split(";"))
    cookies = {key.strip(): unquote(value.strip()) for key, _, value in pairs}
    plain, safe = _cookie_names(request, name)
    return cookies.get(safe) or cookies.get(plain, "")


def keep(request: Request, name: str, value: str, seconds: int) -> str:
    """A header that lets a browser keep this for so long, and show it to nobody but us."""
    plain, safe = _cookie_names(request, name)
    rules = f"Path=/; HttpOnly; SameSite=Strict; Max-Age={seconds}"
    if request.secure or request.headers.get("origin", "").startswith("https:"):
        return f"{safe}={quote(value)}; {rules}; Secure"
    return f"{plain}={quote(value)}; {rules}"


def _cookie_names(request: Request, name: str) -> tuple[str, str]:
    """Without TLS, and with it. Browsers send a cookie to all ports of a host, where another dashboard may listen."""
    port = request.headers.get("host", "").rpartition(":")[2]
    own = f"{name}-{port}" if port.isdigit() else name
    return own, f"__Host-{own}"


class Sessions:
    """Signed cookies. ``credential`` returns a user's stored password hash; a session ends when that changes."""

    def __init__(self, credential: Callable[[str], str] = lambda user: "") -> None:
        self._secret = secrets.token_bytes(32)
        self._credential = credential

    def cookie(self, user: str, request: Request, credential: str = "") -> str:
        """Return a header that keeps a user signed in for twelve hours. ``credential`` is the hash that was checked."""
        return keep(request, COOKIE, self._signed(f"{int(time.time()) + HOURS_12}.{user}", credential), HOURS_12)

    def user(self, request: Request) -> str | None:
        """Return the user who is signed in, or None."""
        value = kept(request, COOKIE)
        until, _, user = value.partition(".")[2].partition(".")
        if not user:
            return None
        if not hmac.compare_digest(value.encode(), self._signed(f"{until}.{user}", self._credential(user)).encode()):
            return None
        return user if int(until) > time.time() else None

    def _signed(self, text: str, credential: str) -> str:
        key = hmac.digest(self._secret, credential.encode(), "sha256")
        return f"{hmac.new(key, text.encode(), 'sha256').hexdigest()}.{text}"


class Key:
    """For one person on this machine: the address that the command prints has a key in it."""

    def __init__(self) -> None:
        self.key = secrets.token_urlsafe(24)
        self._sessions = Sessions()

    def access(self, request: Request) -> Access | None:
        """Whoever has the cookie."""
        user = self._sessions.user(request)
        return None if user is None else Access(user, act=True)

    def answer(self, request: Request) -> Response | str | None:
        """Turn the key into a cookie."""
        if not meant_here(request):
            raise Refused(403, "open it as localhost: this dashboard is for the machine that it runs on")
        if hmac.compare_digest(request.query.get("key", "").encode(), self.key.encode()):
            return redirect(link(request, "/"), **{"set-cookie": self._sessions.cookie("you", request)})
        raise Refused(403, "open the whole address that taskmq web has printed, with its key")


class Passwords:
    """For several people: names and passwords from a file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._sessions = Sessions(lambda user: read_users(file).get(user, ""))
        self._one_at_a_time = threading.Lock()  # each look at a password costs 50 ms and 16 MB
        read_users(file)

    def access(self, request: Request) -> Access | None:
        """Return the signed-in user, as long as the file has the entry with which the user signed in."""
        user = self._sessions.user(request)
        known = None if user is None else read_users(self._file).get(user)
        return Access(user, act=not known.startswith("read:")) if user and known else None

    def answer(self, request: Request) -> Response | str | None:
        """Ask for name and password, and look at them."""
        if request.method != "POST" or request.path != "/sign-in":
            return ""
        check_origin(request)
        user, password = request.form.get("user", ""), request.form.get("password", "")
        with self._one_at_a_time:
            stored = read_users(self._file).get(user)
            well = is_password(password, stored)
        if not well or stored is None:
            return "No such name, or another password"
        return redirect(link(request, "/"), **{"set-cookie": self._sessions.cookie(user, request, stored)})


class Proxy:
    """For people whom a proxy has signed in: it says in a header who they are. Others could write that header, too."""

    def __init__(self, header: str, addresses: tuple[str, ...]) -> None:
        self._header = header.lower()
        try:
            self._proxies = [ipaddress.ip_network(one, strict=False) for one in addresses]
        except ValueError as error:
            raise ConfigError(f"--proxy {error}") from None

    def access(self, request: Request) -> Access | None:
        """Who the header names, if the request comes from the proxy."""
        user = request.headers.get(self._header)
        try:
            client = ipaddress.ip_address(request.client or "")
        except ValueError:
            return None
        return Access(user, act=True) if user and any(client in proxy for proxy in self._proxies) else None

    def answer(self, request: Request) -> Response | str | None:
        """Nothing: the proxy asks."""
        raise Refused(403, "the proxy before this dashboard has not said who you are")


# ── the file of names and passwords ──────────────────────────────────────────────────────────────────────────────────


def read_users(file: Path) -> Mapping[str, str]:
    """Name → what the file has of the password; raises ConfigError."""
    try:
        lines = file.read_text(encoding="utf-8").splitlines()
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"the password file {file} cannot be read: {error}") from None
    users = dict(line.split(":", 1) for line in lines if ":" in line and not line.startswith("#"))
    if not users:
        raise ConfigError(f"the password file {file} names nobody: taskmq web --password-file {file} --add-user NAME")
    return users


def add_user(file: Path, user: str, password: str, read_only: bool) -> None:
    """Write somebody's password, instead of an older one; raises ConfigError."""
    if not _NAME.fullmatch(user):
        raise ConfigError(f"a name has 1 to 64 letters, digits and . _ @ + -; {user!r} has others")
    users = dict(read_users(file)) if file.exists() and file.stat().st_size else {}
    salt = secrets.token_hex(16)
    users[user] = f"{'read:' if read_only else ''}scrypt:{salt}:{_hash(password, salt)}"
    text = "".join(f"{name}:{value}\n" for name, value in users.items())
    new = file.with_name(f"{file.name}.new")
    try:
        with os.fdopen(os.open(new, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w", encoding="utf-8") as out:
            out.write(text)
        new.replace(file)
    except OSError as error:
        raise ConfigError(f"the password file {file} cannot be written: {error}") from None


def is_password(password: str, stored: str | None) -> bool:
    """Whether it is this one. For an unknown name that takes as long."""
    kind, salt, known = ["", "", "", *(stored or "").removeprefix("read:").split(":")][-3:]
    return hmac.compare_digest(_hash(password, salt), known) and kind == "scrypt"


def _hash(password: str, salt: str) -> str:
    return hashlib.scrypt(password.encode(), salt=salt.encode(), dklen=32, **_COST).hex()
