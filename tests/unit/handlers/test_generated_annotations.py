"""For any annotation and the JSON of any writer, a value of that annotation arrives, or none does."""

import os
import sys
from collections import Counter
from functools import wraps

import msgspec
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from taskmq import App, EncryptionError, InvalidArgument, Retry, TaskState, current
from taskmq.testing import Sandbox
from tests.unit.handlers.generated_annotations import (
    NAMES,
    PLAIN_LEAVES,
    READABLE_LEAVES,
    SECRET,
    SECRET_LEAVES,
    cases,
    load,
)

KEY = "A" * 43 + "="
REJECTED = sentinel("REJECTED")
ROUTES = ("argument", "step", "result", "checkpoint")
EXAMPLE_COUNT = int(os.environ.get("TASKMQ_EXAMPLES", "200"))
examples = settings(
    max_examples=EXAMPLE_COUNT, derandomize=True, database=None, deadline=None, suppress_health_check=HealthCheck
)


@pytest.fixture(autouse=True)
def generated_names(tmp_path, monkeypatch):
    (tmp_path / "generated_names.py").write_text(NAMES)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in ("generated_names", "generated_module"):
        sys.modules.pop(name, None)


def send(route, names, value, keys=()):
    """Send a value by a route. Return what arrives or ``REJECTED``, and everything that was stored as text."""
    app, arrived = App("memory://", encryption_keys=keys, retry=Retry(max_attempts=1)), []
    names["VALUE"] = value

    @app.task(name="take")
    @wraps(names["handler"])
    def take(argument):
        arrived.append(argument)

    @app.task(name="long")
    def long():
        task = current()
        is_message = route == "message"
        arrived.append(
            task.receive("m", type=names["Message"]) if is_message else task.checkpoint("c", produce.function)
        )

    produce = app.task(name="produce")(names["produce"])
    with Sandbox(app) as sandbox:
        try:
            match route:
                case "argument":
                    take.enqueue(value)
                case "reference":
                    app.ref("take").enqueue(value)
                case "step":
                    app.start(take.step(produce.step()))
                case "result":
                    handle = produce.enqueue()
                case "checkpoint":
                    long.enqueue()
                case "message":
                    long.enqueue().send("m", value)
            sandbox.run(raise_errors=False)
            if route == "result" and handle.state() is TaskState.SUCCEEDED:
                arrived.append(handle.result())
        except InvalidArgument, EncryptionError:
            assert route in ("result", "message") or not list(app.tasks())
        stored = repr([(task, app.handle(task.id).checkpoints()) for task in app.tasks()])
    return arrived[0] if arrived else REJECTED, stored


def without_tuples(value):
    return repr(value).replace(",)", ")").translate(str.maketrans("()", "[]"))


def test_value_arrives_equal_or_is_rejected(tmp_path):
    counts = Counter()

    @examples
    @given(cases(PLAIN_LEAVES), st.sampled_from(ROUTES))
    @example(PLAIN_LEAVES[-1], "step")
    def check(case, route):
        names = load(case, tmp_path)
        arrived, _ = send(route, names, value := names["VALUE"])
        source = case.annotation + case.definitions
        if "Checked" in source:  # JSON data has no tuples
            assert arrived is REJECTED or without_tuples(arrived) == without_tuples(value)
        else:
            assert repr(arrived) == repr(value) or (arrived is REJECTED and "|" in source)
        counts[arrived is REJECTED] += 1

    check()
    assert counts[False] > EXAMPLE_COUNT / 2
    assert counts[True] > 0


def test_foreign_json_arrives_as_a_value_of_the_annotation_or_is_rejected(tmp_path):
    counts = Counter()

    @examples
    @given(
        cases(READABLE_LEAVES, others=READABLE_LEAVES),
        st.none() | cases(PLAIN_LEAVES, 2),
        st.sampled_from(["reference", "message", "result"]),
    )
    def check(case, other_case, route):
        names, json = load(case, tmp_path), (other_case or case).json
        source, value = case.annotation + case.definitions, names["VALUE"]
        app = App("memory://")
        signature = app.task(name="take")(names["handler"]).signature
        try:  # the text keeps all digits of a number
            (exact,), _ = signature.decode(msgspec.Raw(f"[{json}]".encode()), msgspec.Raw(b"{}"))
        except InvalidArgument:
            exact = REJECTED
        for arrived in (exact, send(route, names, msgspec.json.decode(json))[0]):
            assert arrived is REJECTED or case.accepts(arrived, names)
        if other_case is None and "|" not in source:
            assert repr(exact) == repr(value)
        counts[exact is REJECTED] += 1

    check()
    assert min(counts[False], counts[True]) > EXAMPLE_COUNT / 10


@pytest.mark.parametrize("keys", [[KEY], []], ids=["key", "no key"])
def test_encrypted_value_is_never_stored_as_plaintext(tmp_path, keys):
    counts = Counter()

    @examples
    @given(cases(SECRET_LEAVES), st.sampled_from(ROUTES))
    def check(case, route):
        names = load(case, tmp_path)
        arrived, stored = send(route, names, value := names["VALUE"], keys)
        assert SECRET not in stored
        assert arrived is REJECTED or arrived == value or "Checked" in case.annotation + case.definitions
        counts[arrived is REJECTED] += 1

    check()
    assert counts[False] > EXAMPLE_COUNT / 2 if keys else counts[False] == 0
