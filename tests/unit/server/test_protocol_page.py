"""Check docs/reference/protocol.md against the server."""

import json
import re
from pathlib import Path
from typing import Any

from taskmq._protocol.codes import CLOSES, CODES
from tests.unit.server.documents import WORKER
from tests.unit.server.kit import Running, Socket

PAGE = (Path(__file__).parents[3] / "docs/reference/protocol.md").read_text()
TASK = "0193…"
"""How the page writes a task's id."""
OF_HTTP = {
    "METHOD_NOT_ALLOWED", "IDEMPOTENCY_CONFLICT", "ALREADY_EXISTS", "PRECONDITION_FAILED", "UNSUPPORTED_MEDIA_TYPE",
}  # fmt: skip
"""Codes that no worker meets."""


def heard_as_shown(documented: Any, heard: Any) -> bool:
    """Whether a message has all that the page shows of it; ids and what is left out as ``…`` may be anything."""
    if isinstance(documented, dict):
        return isinstance(heard, dict) and all(
            n in heard and heard_as_shown(documented[n], heard[n]) for n in documented
        )
    if isinstance(documented, list):
        return len(documented) == len(heard) and all(map(heard_as_shown, documented, heard, strict=True))
    return (
        documented == TASK
        or bool(documented == heard)
        or (type(documented) is int and documented - 1000 < heard <= documented)
    )


def test_documented_exchange_matches_server(tenant: Running) -> None:
    """A real server answers each line of the worker with the lines that follow it."""
    created = tenant.submit("k", handler="greet", payload="Ada")
    lines = re.findall(r"^([→←]) (.+)$", PAGE.replace('"default"', '"initial"'), re.MULTILINE)  # the fixture's queue
    assert len(lines) == 13
    with Socket(tenant) as worker:
        for who, text in lines:
            if who == "→":
                worker.say(**json.loads(text.replace(TASK, created["task_id"])))
            else:
                documented, heard = json.loads(text.replace("{…}", "{}")), worker.hear()
                assert heard_as_shown(documented, heard), (documented, heard)


def test_the_page_names_every_message_field_code_and_reason() -> None:
    names = {str(close.code) for close in CLOSES} | {close.reason for close in CLOSES if close.reason}
    names |= CODES.keys() - OF_HTTP
    for kind in WORKER["$defs"].keys() - {"Limits", "Deadlines", "ServerMessage"}:
        fields = WORKER["$defs"][kind]["properties"]
        names |= {*fields, *fields.get("type", {}).get("enum", ())}
    assert names - set(re.findall(r"\w+", PAGE)) == set()
