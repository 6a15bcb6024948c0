"""The worker protocol as a JSON Schema, made from the types and numbers that the server itself checks with."""

from __future__ import annotations

from typing import Any

import msgspec

from taskmq._protocol.codes import CLOSES
from taskmq.server.http.openapi import plain
from taskmq.server.settings import Settings
from taskmq.server.workers import limits, messages, replies

TEMPLATE = "#/$defs/{name}"


def document(settings: Settings) -> dict[str, Any]:
    """What a worker may send; ``$defs/ServerMessage`` is what it hears. The numbers are those of this server."""
    sent = list(messages.KINDS.values())
    kinds = [*sent, *replies.KINDS, *replies.ITEMS, limits.Deadlines]
    schemas, components = msgspec.json.schema_components(kinds, ref_template=TEMPLATE)
    heard = {"description": "What a server may say.", "anyOf": schemas[len(sent) :][: len(replies.KINDS)]}
    definitions = plain(components) | {"ServerMessage": heard}
    _one_or_several(definitions["Start"], ("task_id", "epoch"))
    _one_or_several(definitions["Finish"], ("task_id", "epoch", "outcome"))
    for name in ("Finish", "FinishItem"):
        definitions[name]["allOf"] = [_only(outcome) for outcome in messages.ALLOWED]
    return {
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "taskmq.worker.v1",
        "description": "A message of a worker. What a server says is $defs/ServerMessage.",
        "oneOf": schemas[: len(sent)],
        "$defs": definitions,
        "x-limits": msgspec.to_builtins(limits.limits(settings)),
        "x-deadlines": msgspec.to_builtins(limits.deadlines(settings)),
        "x-close-codes": [close._asdict() for close in CLOSES],
    }


def _one_or_several(definition: dict[str, Any], single: tuple[str, ...]) -> None:
    """Either the fields of one task, or ``items``."""
    several = {"required": ["items"], "properties": dict.fromkeys(single, False)}
    definition["oneOf"] = [{"required": list(single), "properties": {"items": False}}, several]


def _only(outcome: str) -> dict[str, Any]:
    """Which fields an outcome may have; the others at most as if they were not there."""
    absent = {"error": False, "delay_ms": False, "reason": False, "result": {"const": None}}
    absent["block_partition"] = {"const": False}
    refused = {name: rule for name, rule in absent.items() if name not in messages.ALLOWED[outcome]}
    this = {"properties": {"outcome": {"const": outcome}}, "required": ["outcome"]}
    return {"if": this, "then": {"properties": refused}}
