"""The errors, warnings and findings of ``doctor`` that concern encrypted values."""

from dataclasses import dataclass
from typing import Annotated, TypedDict

import pytest

from taskmq import App, Encrypted, PayloadTooLarge, current
from taskmq._handlers.ciphertext import Key
from taskmq.testing import Sandbox

OLD_KEY, NEW_KEY = "o" * 43 + "=", "n" * 43 + "="


@dataclass
class Card:
    number: Annotated[str, Encrypted]


class Diagnosis(TypedDict):
    diagnosis_text: Annotated[str, Encrypted]


@pytest.mark.parametrize("kind", ["checkpoint", "event", "message"])
def test_doctor_counts_the_key_that_a_suspended_task_needs(tmp_path, kind):
    url = f"sqlite:///{tmp_path}/tasks.db"
    with App(url, encryption_keys=[OLD_KEY]) as app:

        def authorize() -> Card:
            return Card("4242")

        @app.task
        def order() -> None:
            if kind == "checkpoint":
                current().checkpoint("card", authorize)
            elif kind == "event":
                current().emit(authorize())
            current().receive("approval")

        handle = order.enqueue()
        if kind == "message":
            handle.send("card", authorize())
        with app.worker() as worker:
            worker.drain()
    with App(url, encryption_keys=[NEW_KEY, OLD_KEY]) as app:
        (finding,) = [finding for finding in app.doctor() if finding.check == "encryption"]
    assert "is needed by 1 task" in finding.text


def test_log_names_the_typed_dict_that_an_event_has_matched(caplog):
    app = App("memory://", encryption_keys=[NEW_KEY])

    @app.task
    def examine() -> None:
        for _ in range(2):
            current().emit({"diagnosis_text": "influenza"})

    with Sandbox(app):
        examine.enqueue().result()
    assert caplog.text.count("test_encryption_reports.Diagnosis") == 1
    assert "influenza" not in caplog.text


def test_too_many_parts_are_rejected_before_any_is_encrypted(monkeypatch):
    app = App("memory://", encryption_keys=[NEW_KEY])

    @app.task
    def charge(cards: list[Annotated[str, Encrypted]]) -> None: ...

    monkeypatch.delattr(Key, "encrypt")
    with pytest.raises(PayloadTooLarge, match="more than 10,000 encrypted parts"):
        charge.enqueue(["4242"] * 20_000)
