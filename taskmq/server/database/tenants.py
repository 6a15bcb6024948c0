"""Who there is: applications, namespaces, environments, tokens. Everything that maps a token to what it opens."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import hmac
import secrets
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from sqlalchemy import Connection, Table, bindparam, delete, insert, inspect, or_, select, update

from taskmq._utils.clock import SystemClock
from taskmq._utils.ids import new_id
from taskmq.errors import TransportError
from taskmq.server.database import queues as queue_rows
from taskmq.server.database.engine import Database
from taskmq.server.database.queue_settings import QueueSettings
from taskmq.server.database.tables import applications, audit, environments, namespaces, push_targets, queues, tokens
from taskmq.server.database.tables import secrets as secrets_table
from taskmq.server.errors import Conflict
from taskmq.server.permissions import Grant, Identity, beyond

_decode_grants = msgspec.json.Decoder(list[Grant]).decode


class Taken(Conflict):
    """A name belongs to somebody else."""


class Ended(Conflict):
    """A token opens nothing any more, so there is nothing to replace or to narrow."""


class Wider(Conflict):
    """A token would get a right that it does not have."""


class NewToken(NamedTuple):
    """A token that was just made; the only time that it is whole."""

    token_id: str
    token: str
    created_at: int
    expires_at: int | None


class Scope(NamedTuple):
    """An environment with all that it belongs to."""

    application_id: str
    namespace_id: str
    environment_id: str


def identify(database: Database, token_id: str, secret: str | None) -> Identity | None:
    """Who this token stands for; None if there is no such token, or it is revoked. Its expiry is the caller's.

    ``secret``: None where the caller has seen it before.
    """
    with database.read() as connection:
        row = connection.execute(_IDENTITY, {"token_id": token_id}).one_or_none()
    stored = row.secret_sha256 if row is not None else "0" * 64
    right = secret is None or hmac.compare_digest(
        stored, hash_secret(secret)
    )  # compared also where there is none: one timing
    if row is None or not right or row.revoked_at is not None:
        return None
    return Identity(
        token_id=row.token_id,
        application=row.application,
        application_id=row.application_id,
        namespace=row.namespace,
        environment=row.environment,
        environment_id=row.environment_id,
        grants=tuple(_decode_grants(row.scopes)),
        expires_at=row.expires_at,
    )


_IDENTITY = (
    select(
        tokens.c.token_id,
        tokens.c.secret_sha256,
        tokens.c.scopes,
        tokens.c.expires_at,
        tokens.c.revoked_at,
        environments.c.environment_id,
        environments.c.name.label("environment"),
        namespaces.c.name.label("namespace"),
        applications.c.application_id,
        applications.c.name.label("application"),
    )
    .select_from(
        tokens.join(environments, environments.c.environment_id == tokens.c.environment_id)
        .join(namespaces, namespaces.c.namespace_id == environments.c.namespace_id)
        .join(applications, applications.c.application_id == namespaces.c.application_id)
    )
    .where(tokens.c.token_id == bindparam("token_id"))
)


def hash_secret(secret: str) -> str:
    """How a secret is stored. It is random and long, so a plain hash is enough."""
    return hashlib.sha256(secret.encode()).hexdigest()


def make_scope(connection: Connection, application: str, namespace: str, environment: str) -> Scope:
    """What is there of the three, and what is missing made; raises Taken for somebody else's namespace.

    Nobody deletes any of them before the end of the transaction.
    """
    application_id = _find(connection, applications, name=application) or _make(
        connection, applications, name=application
    )
    query = select(namespaces).where(namespaces.c.name == namespace).with_for_update()
    found = connection.execute(query).one_or_none()
    if found is not None and found.application_id != application_id:
        raise Taken(
            f"the namespace {namespace} belongs to another application, and no two have the same name: "
            f"choose another, e.g. --namespace {application}"
        )
    namespace_id = (
        found.namespace_id
        if found is not None
        else _make(connection, namespaces, name=namespace, application_id=application_id)
    )
    of = {"name": environment, "namespace_id": namespace_id}
    environment_id = _find(connection, environments, **of) or _make(connection, environments, **of)
    return Scope(application_id, namespace_id, environment_id)


def find_application(connection: Connection, name: str) -> str | None:
    """An application's id."""
    return _find(connection, applications, name=name)


def make_application(connection: Connection, name: str) -> str:
    """A new application; its id."""
    return _make(connection, applications, name=name)


def has_several(connection: Connection) -> bool:
    """Whether there is more than one application."""
    return len(connection.execute(select(applications.c.application_id).limit(2)).all()) > 1


def find_namespace(connection: Connection, name: str) -> str | None:
    """A namespace's id, whoever owns it."""
    return _find(connection, namespaces, name=name)


def make_namespace(connection: Connection, name: str, application_id: str) -> str:
    """A new namespace; its id."""
    return _make(connection, namespaces, name=name, application_id=application_id)


def find_scope(connection: Connection, application: str, namespace: str, environment: str) -> Scope | None:
    """The environment of these names, if it is there."""
    query = (
        select(applications.c.application_id, namespaces.c.namespace_id, environments.c.environment_id)
        .select_from(
            environments.join(namespaces, namespaces.c.namespace_id == environments.c.namespace_id).join(
                applications, applications.c.application_id == namespaces.c.application_id
            )
        )
        .where(applications.c.name == application, namespaces.c.name == namespace, environments.c.name == environment)
    )
    row = connection.execute(query).one_or_none()
    return None if row is None else Scope(*row)


def list_environments(
    connection: Connection, application_id: str, environment_id: str | None = None
) -> list[dict[str, Any]]:
    """The environments of an application, oldest first, or one of them; each with the name of its namespace."""
    query = (
        select(
            environments.c.environment_id,
            namespaces.c.name.label("namespace"),
            environments.c.name.label("environment"),
            environments.c.created_at,
        )
        .select_from(environments.join(namespaces, namespaces.c.namespace_id == environments.c.namespace_id))
        .where(namespaces.c.application_id == application_id)
        .order_by(environments.c.environment_id)
    )
    if environment_id is not None:
        query = query.where(environments.c.environment_id == environment_id)
    return [dict(row) for row in connection.execute(query).mappings()]


def find_environment(connection: Connection, namespace: str, name: str) -> str | None:
    """An environment's id, whoever owns its namespace."""
    namespace_id = _find(connection, namespaces, name=namespace)
    return None if namespace_id is None else _find(connection, environments, namespace_id=namespace_id, name=name)


def hold_environment(connection: Connection, environment_id: str) -> bool:
    """Whether it is there; if so, nobody deletes it before the end of the transaction."""
    return _find(connection, environments, environment_id=environment_id) is not None


def delete_environment(connection: Connection, environment_id: str) -> None:
    """Forget an environment whose queues are deleted, and all that opens it."""
    pushed = [push_targets] if inspect(connection).has_table(push_targets.name) else []  # an older database has none
    for table in (tokens, *pushed, queues, environments):
        connection.execute(delete(table).where(table.c.environment_id == environment_id))


def list_namespaces(
    connection: Connection, application_id: str, namespace_id: str | None = None
) -> list[dict[str, Any]]:
    """The namespaces of an application, oldest first, or one of them."""
    columns = (namespaces.c.namespace_id, namespaces.c.name.label("namespace"), namespaces.c.created_at)
    query = select(*columns).where(namespaces.c.application_id == application_id).order_by(namespaces.c.namespace_id)
    if namespace_id is not None:
        query = query.where(namespaces.c.namespace_id == namespace_id)
    return [dict(row) for row in connection.execute(query).mappings()]


def delete_namespace(connection: Connection, namespace_id: str) -> bool:
    """Forget a namespace, and free its name; False: it has environments."""
    _find(connection, namespaces, namespace_id=namespace_id)
    if connection.execute(select(environments).where(environments.c.namespace_id == namespace_id)).first() is not None:
        return False
    connection.execute(delete(namespaces).where(namespaces.c.namespace_id == namespace_id))
    return True


def make_queue(connection: Connection, environment_id: str, name: str) -> queue_rows.QueueRecord:
    """The queue of this name, made with default settings if it is missing."""
    return queue_rows.by_name(connection, environment_id, name) or queue_rows.create(
        connection, environment_id, name, QueueSettings()
    )


def make_token(
    connection: Connection, environment_id: str, name: str, grants: Sequence[Grant], expires_at: int | None
) -> NewToken:
    """A new token."""
    token_id = secrets.token_hex(8)
    secret = base64.urlsafe_b64encode(secrets.token_bytes(32)).rstrip(b"=").decode()
    created_at = SystemClock().now()
    connection.execute(
        insert(tokens).values(
            token_id=token_id,
            environment_id=environment_id,
            name=name,
            secret_sha256=hash_secret(secret),
            scopes=msgspec.json.encode(list(grants)).decode(),
            created_at=created_at,
            expires_at=expires_at,
        )
    )
    return NewToken(token_id, f"tmq_{token_id}_{secret}", created_at, expires_at)


class Token(NamedTuple):
    """A token as its row has it, without its secret."""

    token_id: str
    environment_id: str
    name: str
    grants: list[Grant]
    expires_at: int | None
    revoked_at: int | None

    def ended(self, now: int) -> bool:
        """Whether it opens nothing any more."""
        return self.revoked_at is not None or (self.expires_at is not None and self.expires_at <= now)

    def check_lives(self, now: int) -> None:
        """Raise Ended if it does not."""
        if self.ended(now):
            raise Ended(f"the token {self.token_id} has ended: make a new one")


def find_token(connection: Connection, token_id: str) -> Token | None:
    """The token of this id, which nobody else ends or replaces before the end of the transaction."""
    row = connection.execute(select(tokens).where(tokens.c.token_id == token_id).with_for_update()).one_or_none()
    if row is None:
        return None
    grants = _decode_grants(row.scopes)
    return Token(token_id, row.environment_id, row.name, grants, row.expires_at, row.revoked_at)


def replace_token(connection: Connection, old: Token, expires_at: int | None, overlap: int) -> NewToken:
    """A new token with the same rights; the old one ends when the overlap is over, or sooner. Raises Ended."""
    now = SystemClock().now()
    old.check_lives(now)
    made = make_token(connection, old.environment_id, old.name, old.grants, expires_at)
    at = now + overlap
    sooner = or_(tokens.c.expires_at.is_(None), tokens.c.expires_at > at)
    connection.execute(update(tokens).where(tokens.c.token_id == old.token_id, sooner).values(expires_at=at))
    return made


def narrow_token(connection: Connection, token: Token, grants: Sequence[Grant]) -> None:
    """Leave a token only these of its rights; raises Ended, Wider."""
    token.check_lives(SystemClock().now())
    more = beyond(grants, token.grants)
    if more is not None:
        raise Wider(f"the token {token.token_id} can only be narrowed, and this would widen its scope {more}")
    scopes = msgspec.json.encode(list(grants)).decode()
    connection.execute(update(tokens).where(tokens.c.token_id == token.token_id).values(scopes=scopes))


def names_of(connection: Connection, environment_id: str) -> dict[str, str]:
    """How an environment and what it belongs to are called."""
    row = connection.execute(_NAMES, {"environment_id": environment_id}).mappings().one()
    return dict(row)


_NAMES = (
    select(
        applications.c.name.label("application"),
        namespaces.c.name.label("namespace"),
        environments.c.name.label("environment"),
    )
    .select_from(
        environments.join(namespaces, namespaces.c.namespace_id == environments.c.namespace_id).join(
            applications, applications.c.application_id == namespaces.c.application_id
        )
    )
    .where(environments.c.environment_id == bindparam("environment_id"))
)


def revoke_token(connection: Connection, token_id: str) -> bool:
    """End a token; False if there is none. Repeatable."""
    lives = (tokens.c.token_id == token_id, tokens.c.revoked_at.is_(None))
    connection.execute(update(tokens).where(*lives).values(revoked_at=SystemClock().now()))
    return connection.execute(select(tokens.c.token_id).where(tokens.c.token_id == token_id)).first() is not None


def list_tokens(
    connection: Connection, environment_id: str | None = None, token_id: str | None = None
) -> list[dict[str, Any]]:
    """Tokens without their secrets, newest last: all, or those of an environment, or one of them."""
    query = select(tokens).order_by(tokens.c.created_at, tokens.c.token_id)
    if environment_id is not None:
        query = query.where(tokens.c.environment_id == environment_id)
    if token_id is not None:
        query = query.where(tokens.c.token_id == token_id)
    rows = [dict(row) for row in connection.execute(query).mappings()]
    for row in rows:
        del row["secret_sha256"]
        row["scopes"] = msgspec.json.decode(row["scopes"])
    return rows


def note(
    connection: Connection,
    environment_id: str | None,
    actor: str,
    action: str,
    subject: str,
    detail: Mapping[str, Any] | None = None,
) -> None:
    """A line in the audit. ``detail``: how the subject is called, and what it was changed to."""
    values = {"audit_id": new_id(), "at": SystemClock().now(), "environment_id": environment_id}
    told = None if detail is None else msgspec.json.encode(detail).decode()
    connection.execute(insert(audit).values(**values, actor=actor, action=action, subject=subject, detail=told))


def list_notes(
    connection: Connection, limit: int, environment_id: str | None = None, before: str | None = None
) -> list[dict[str, Any]]:
    """Lines of the audit, newest first: all or those of an environment, and older than the line of this id."""
    query = select(audit).order_by(audit.c.audit_id.desc()).limit(limit)
    if environment_id is not None:
        query = query.where(audit.c.environment_id == environment_id)
    if before is not None:
        query = query.where(audit.c.audit_id < before)
    rows = [dict(row) for row in connection.execute(query).mappings()]
    for row in rows:
        row["detail"] = None if row["detail"] is None else msgspec.json.decode(row["detail"])
    return rows


def forget_notes(connection: Connection, before: int, most: int) -> bool:
    """Delete lines of the audit that are older; whether there may be more. Ids go with time, so these are the first."""
    first = connection.execute(select(audit.c.audit_id, audit.c.at).order_by(audit.c.audit_id).limit(most)).all()
    old = [row.audit_id for row in first if row.at < before]
    if old:
        connection.execute(delete(audit).where(audit.c.audit_id.in_(old)))
    return len(old) == most


def _key(table: Table) -> str:
    return next(iter(table.primary_key.columns)).name


def _find(connection: Connection, table: Table, **where: str) -> str | None:
    """The key of a row that nobody else changes before the end of a transaction that writes."""
    query = select(table.c[_key(table)]).where(*(table.c[name] == value for name, value in where.items()))
    query = query.with_for_update()
    found: str | None = connection.execute(query).scalar_one_or_none()
    return found


def _make(connection: Connection, table: Table, **values: str) -> str:
    made = new_id()
    row = {_key(table): made, "created_at": SystemClock().now(), **values}
    connection.execute(insert(table).values(row))
    return made


def shared_secret(database: Database, name: str) -> bytes:
    """A secret that all servers of this database share, made by the first one."""
    for _ in range(2):
        with database.read() as connection:
            found = connection.execute(select(secrets_table.c.value).where(secrets_table.c.name == name)).scalar()
        if found is not None:
            return bytes.fromhex(found)
        with contextlib.suppress(Conflict), database.write() as connection:
            connection.execute(insert(secrets_table).values(name=name, value=secrets.token_hex(32)))
    raise TransportError("the servers' shared secret can neither be read nor written")
