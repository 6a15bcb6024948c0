"""The commands sent to cluster nodes, and how replies are matched to them."""

from typing import Any, cast

from redis.exceptions import ResponseError, TryAgainError

from taskmq._stores.redis.client.cluster import Bundle, Cluster, Step
from taskmq._stores.redis.client.connection import Server
from taskmq._stores.redis.client.pipeline import Piece, packed_ahead
from taskmq._stores.redis.client.scripts import ScriptCall, script
from taskmq._stores.redis.client.settings import Settings

COMMANDS = (("GET", "a"), ("ZRANGE", "b", 0, 9))
BUNDLE = Bundle(7, COMMANDS, packed_ahead(COMMANDS))
NO_SERVER = cast(Server, None)


def sent(step: Step) -> tuple[list[Piece], int]:
    pieces: list[Piece] = []
    return pieces, step.append_commands(pieces, NO_SERVER)


def heard(step: Step, *answers: Any) -> Any:
    unread = iter(answers)
    step.read_replies(unread)
    assert list(unread) == ["another's"]
    return step.reply


def test_prepacked_bundle_returns_list_of_replies() -> None:
    step = Step(7, bundle=BUNDLE)
    assert sent(step) == ([BUNDLE.packed], 2)
    assert heard(step, b"A", [], "another's") == [b"A", []]


def test_redirected_bundle_sends_asking_per_command() -> None:
    step = Step(7, bundle=BUNDLE)
    step.ask_address = ("host", 1)
    assert sent(step) == ([("ASKING",), COMMANDS[0], ("ASKING",), COMMANDS[1]], 4)
    assert heard(step, b"OK", b"A", b"OK", [b"B"], "another's") == [b"A", [b"B"]]
    assert step.ask_address is None


def test_command_error_fails_bundle() -> None:
    error = TryAgainError("later")
    assert heard(Step(7, bundle=BUNDLE), b"A", error, "another's") is error


def test_redirected_command_sends_asking() -> None:
    step = Step(7, ("GET", "a"))
    step.ask_address = ("host", 1)
    assert sent(step) == ([("ASKING",), ("GET", "a")], 2)
    assert heard(step, b"OK", b"A", "another's") == b"A"


def test_without_hiredis_a_bundle_is_packed_by_the_driver() -> None:
    assert sent(Step(7, bundle=BUNDLE._replace(packed=None))) == ([*COMMANDS], 2)


def test_node_loads_the_library_once_for_all_scripts_of_a_round(monkeypatch) -> None:
    """A load for each of dozens of queues could use up the time for retries."""
    settings, loads = Settings("redis://127.0.0.1:1?cluster=1"), []
    cluster, server = Cluster(settings), Server(settings)

    def fetch_replies(steps: list[Step], idempotent: bool) -> None:
        for step in steps:
            step.reply = b"OK" if loads else ResponseError("Function not found")

    monkeypatch.setattr(cluster, "_fetch_replies", fetch_replies)
    monkeypatch.setattr(cluster, "_server_of", lambda step: server)
    monkeypatch.setattr(server, "_load_library", lambda error: not loads.append(error))
    steps = [Step(slot, call=ScriptCall(script("has_work"), ())) for slot in range(3)]
    assert (cluster._run(steps, True), len(loads)) == ([b"OK"] * 3, 1)
