"""PostgreSQL's errors in the words of taskmq, with the way out."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager

import psycopg

from taskmq.errors import ConfigError, InvalidArgument, StoreFull, TaskMQError, TransportError, TransportUnavailable
from taskmq.transport.reconnect import Mendable, ServerAway

CONFLICTS = frozenset({"40001", "40P01"})
"""Serialization failure, deadlock: the transaction was undone and may be run again."""
READ_ONLY = "25006"
_LOCKED = "55P03"
"""A lock that did not come."""
MET = ("ix_taskmq_tasks_id", "taskmq_keys_pkey")
"""The indexes in which a task meets itself, when its publish is sent again while the first one is still under way, and
a key one that a user's transaction has just taken."""

_GONE = frozenset({"57P01", "57P02", "57P03", "08000", "08003", "08006", "25P03", "57P05"})
"""The session was ended: by an administrator, a crash, a restart, or for idling."""
_FULL = frozenset({"53100", "53400", "54000"})
_CANNOT_GROW = "could not extend file"
"""A file system's largest file, or a quota of the server's user, is no state of its own."""
_WAITED = frozenset({_LOCKED, "57014"})


def may_run_again(error: psycopg.Error) -> bool:
    """Whether the transaction was undone by others' doing and is worth another try."""
    if error.sqlstate == "23505":
        return error.diag.constraint_name in MET
    return error.sqlstate in CONFLICTS or error.sqlstate == _LOCKED


def lost(error: psycopg.Error) -> bool:
    """Whether it was the connection that ended."""
    if error.sqlstate is not None:
        return error.sqlstate in _GONE
    return isinstance(error, (psycopg.OperationalError, psycopg.InterfaceError))


@contextmanager
def map_errors(say: Callable[[psycopg.Error], TaskMQError] | None = None) -> Iterator[None]:
    """Turn driver errors into TransportError and its kin; everything else passes."""
    try:
        yield
    except psycopg.Error as error:
        raise (say or translate)(error) from error


def translate_for_guest(error: psycopg.Error) -> TaskMQError:
    """The same in a user's transaction, which we cannot run again."""
    said = _said(error)
    if error.sqlstate == "25P02":
        return TransportError(
            "a statement of your transaction has failed before, and the server takes no more of it: "
            "roll it back, and run that transaction again"
        )
    if error.sqlstate in CONFLICTS:
        return TransportUnavailable(
            f"your transaction met another one ({said}): roll it back, and run that transaction again"
        )
    if error.sqlstate == "23505":
        return InvalidArgument("a message of this publish is in your transaction already: make one for each task")
    return translate(error)


def translate(error: psycopg.Error) -> TaskMQError:
    """The error of taskmq that says what this one means."""
    state = error.sqlstate or ""
    said = _said(error)
    if state == "42501":
        return TransportError(f"the database user may not do this: {said}; taskmq doctor says what to grant")
    if state == "42P01":  # the server hides a schema from who may not use it
        return Mendable(
            f"the database has no taskmq schema ({said}): run taskmq migrate up, "
            "or if that was done, GRANT USAGE ON SCHEMA to this user"
        )
    if state == "3F000":
        return Mendable(
            f"the search_path names no schema that this user may use ({said}): "
            "CREATE SCHEMA, or GRANT USAGE, CREATE ON SCHEMA to this user"
        )
    if state == "42703":
        return Mendable(f"the database has the schema of another taskmq ({said}): run taskmq migrate up")
    if state in (READ_ONLY, "25P02"):
        return TransportError(
            "the server takes no writes: it is a replica, or default_transaction_read_only is on; "
            "let the URL point to the primary (?target_session_attrs=read-write)"
        )
    if state in _FULL or said.startswith(_CANNOT_GROW):
        return StoreFull(f"the database cannot grow: {said}; nothing was stored")
    if state in _WAITED:
        return TransportUnavailable(
            f"{said}: some transaction holds what this one needs (see pg_stat_activity); nothing was stored, try again"
        )
    if state in CONFLICTS:
        return TransportUnavailable(f"the transaction met others again and again ({said}); nothing was stored")
    if state == "53300":
        return TransportUnavailable("the server has no connection left (max_connections); nothing was stored")
    if lost(error):
        return ServerAway(f"the connection to the server was lost ({said}); nothing was stored")
    return TransportError(f"PostgreSQL: {said}")


def refused(error: psycopg.Error, where: str) -> TaskMQError:
    """Why no connection came about; ``where`` names the server without secrets."""
    said = _said(error)
    low = said.lower()
    if "password authentication failed" in low or "no password supplied" in low or "pg_hba.conf" in low:
        return Mendable(f"{where}: the server refuses this user: {said}; check user, password and pg_hba.conf")
    if "certificate" in low:
        way = "sslmode=verify-ca takes one of another host" if "host name" in low else "sslrootcert=FILE names its CA"
        return Mendable(f"{where}: no connection with TLS: {said}; {way}")
    if "does not support ssl" in low:
        return Mendable(f"{where}: no connection with TLS: {said}; set ssl=on at the server, or change sslmode")
    if "role" in low and "does not exist" in low:
        return Mendable(f"{where}: {said}; create it, or name another user in the URL")
    if "database" in low and "does not exist" in low:
        return Mendable(f"{where}: {said}; create it: createdb, then taskmq migrate up")
    if "permission denied for database" in low:
        return Mendable(f"{where}: {said}; grant CONNECT to the user")
    if "unsupported startup parameter" in low or "command-line options" in low:  # pgbouncer, Amazon's RDS Proxy
        return ConfigError(f"{where}: {said}; a pooler is in between: add ?prepared=off to the URL")
    if "invalid connection option" in low or "bad value" in low or ("invalid" in low and "value" in low):
        return ConfigError(f"{where}: {said}")
    return ServerAway(f"{where}: no connection: {said}")


def _said(error: psycopg.Error) -> str:
    """The server's words on one line."""
    text = error.diag.message_primary or str(error) or type(error).__name__
    return " ".join(text.split())
