"""What workers must keep to: numbers and deadlines."""

from __future__ import annotations

from typing import Annotated

import msgspec
from msgspec import Meta

from taskmq._protocol.codes import MAX_MESSAGE
from taskmq.server.settings import Settings
from taskmq.server.workers import lifecycle, messages
from taskmq.server.workers.connection import DRAINED_LINGERS, ERRORS_WITHIN, MAX_ERRORS, MAX_UNANSWERED


class Limits(msgspec.Struct, frozen=True, kw_only=True):
    """Numbers that this server holds workers to. A cycle is ``claim_cycle_ms``."""

    capacity: Annotated[int, Meta(description="tasks that a worker may hold, at most")]
    capabilities: Annotated[int, Meta(description="handlers and versions of one hello")]
    claim_tasks: Annotated[int, Meta(description="n of one claim")]
    claim_queues: Annotated[int, Meta(description="queues of one claim")]
    step_items: Annotated[int, Meta(description="items of one start or finish")]
    listed_items: Annotated[int, Meta(description="items of one renew, release or resume")]
    unanswered_requests: Annotated[int, Meta(description="of one connection; beyond them nothing more is read from it")]
    message_bytes: Annotated[int, Meta(description="of one message, either way")]
    result_bytes: Annotated[int, Meta(description="of one result, as JSON")]
    heartbeat_timeout_ms: Annotated[int, Meta(description="without a message before the connection is closed")]
    node_connections: Annotated[int, Meta(description="of all workers to this server")]
    application_connections: Annotated[int, Meta(description="the same, of one application, if no other needs them")]
    node_claims: Annotated[int, Meta(description="that wait or are looked after, of all workers")]
    node_claims_at_once: Annotated[int, Meta(description="that look into the database at the same time")]
    application_claims_at_once: Annotated[int, Meta(description="the same, of one application")]
    claim_cycle_ms: Annotated[int, Meta(description="how long a claim waits for a task, about")]
    empty_claims_a_cycle: Annotated[int, Meta(description="looks of a connection that find nothing; more wait")]
    claims_a_cycle: Annotated[int | None, Meta(description="looks of one connection at all; null: as many as it likes")]


class Deadlines(msgspec.Struct, frozen=True, kw_only=True):
    """After how long what happens, in milliseconds."""

    hello_ms: Annotated[int, Meta(description="from the upgrade to hello: close 1008 HELLO_TIMEOUT")]
    heartbeat_ms: Annotated[int, Meta(description="between two renewals, at most, as welcome says")]
    silence_ms: Annotated[int, Meta(description="without a message of the worker: close 1008 HEARTBEAT_TIMEOUT")]
    reservation_ms: Annotated[int, Meta(description="from dispatch, or a renewal, to start: the task goes back")]
    longest_reservation_ms: Annotated[int, Meta(description="the same, however often it is renewed")]
    lease_ms: Annotated[int, Meta(description="of a started task without a renewal, unless its queue says otherwise")]
    answer_ms: Annotated[int, Meta(description="to an answer to start, renew, finish or release")]
    unread_ms: Annotated[int, Meta(description="for which a worker may read nothing: close 1008 SLOW_CONSUMER")]
    drained_ms: Annotated[int, Meta(description="from drained to a close with 1000")]
    shutdown_ms: Annotated[int, Meta(description="from a drain for shutdown to a close with 1012")]
    errors_ms: Annotated[int, Meta(description=f"for {MAX_ERRORS} unreadable messages: close 1008 TOO_MANY_ERRORS")]


def limits(settings: Settings) -> Limits:
    """Those of a server with these settings."""
    return Limits(
        capacity=messages.MAX_CAPACITY,
        capabilities=messages.MAX_CAPABILITIES,
        claim_tasks=messages.MAX_CLAIM,
        claim_queues=messages.MAX_QUEUES,
        step_items=messages.MAX_ITEMS,
        listed_items=messages.MAX_LISTED,
        unanswered_requests=MAX_UNANSWERED,
        message_bytes=MAX_MESSAGE,
        result_bytes=settings.max_payload,
        heartbeat_timeout_ms=round(settings.heartbeat_timeout * 1000),
        node_connections=settings.max_connections,
        application_connections=settings.connections_per_application or settings.max_connections,
        node_claims=settings.max_claims,
        node_claims_at_once=settings.claim_slots,
        application_claims_at_once=settings.claims_per_application,
        claim_cycle_ms=settings.claim_cycle_ms,
        empty_claims_a_cycle=settings.empty_claims,
        claims_a_cycle=settings.empty_claims if settings.limit_every_claim else None,
    )


def deadlines(settings: Settings) -> Deadlines:
    """Those of a server with these settings."""
    return Deadlines(
        hello_ms=round(settings.hello_timeout * 1000),
        heartbeat_ms=settings.heartbeat_ms,
        silence_ms=round(settings.heartbeat_timeout * 1000),
        reservation_ms=settings.reserve_ms,
        longest_reservation_ms=lifecycle.LONGEST_RESERVATION // 1000,
        lease_ms=lifecycle.DEFAULT_LEASE // 1000,
        answer_ms=round(settings.store_timeout * 1000),
        unread_ms=round(settings.write_stall * 1000),
        drained_ms=round(DRAINED_LINGERS * 1000),
        shutdown_ms=round(settings.grace * 1000),
        errors_ms=round(ERRORS_WITHIN * 1000),
    )
