"""A long task that uses only what version 1.1 had. With an encryption key, all its values are encrypted.

``long_tasks.py`` suspends the task in one version, and resumes it in another.
"""

import os
import sys
import time
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated

from taskmq import App, Encrypted, current

app = App(os.environ["TASKMQ_URL"])
Text = Annotated[str, Encrypted] if "TASKMQ_ENCRYPTION_KEYS" in os.environ else str


@dataclass
class Card:
    number: Text


def record(name: str) -> Text:
    """Append a call to the ledger."""
    with open(os.environ["LEDGER"], "a") as ledger:
        ledger.write(f"{name} 0 {os.environ['RELEASE']}\n")
    return f"secret-{name}"


def ship() -> None:
    record("ship")
    raise ConnectionError(Decimal("1.10"))


@app.task(name="quote", queue="long")
def quote(card: Card) -> Text:
    record("quote")
    return card.number


@app.task(name="order", queue="long")
def order(card: Card) -> Text:
    task = current()
    parts = [task.checkpoint("charge", record, "charge")]
    task.emit(Card("secret-event"))
    try:
        task.checkpoint("ship", ship)
    except ConnectionError:
        parts.append(task.checkpoint("refund", record, "refund"))
    if task.cursor("card", type=Card) is None:
        task.advance("card", Card("secret-cursor"))
    parts.append(task.result(task.spawn("quote", quote.message(card))))
    parts += [task.receive("first", type=Card).number, task.receive("post", topic="cards", type=Card).number]
    task.receive("resume")
    return " ".join([*parts, task.cursor("card", type=Card).number, task.checkpoint("mail", record, "mail")])


def start() -> None:
    """Run a task until it waits for its last message, and print its id."""
    handle = order.enqueue(Card("secret-argument"))
    handle.send("first", Card("secret-message"))
    handle.post("cards", Card("secret-post"))
    with app.worker():
        while (status := handle.status()).waiting_for != ["resume"] or status.state != "RETRYING":
            assert not status.state.terminal, handle.info().error
            time.sleep(0.02)
    print(handle.id)


def finish(task_id: str) -> None:
    """Resume the task, and print its result, that of its child, and its events."""
    handle, (child,) = app.handle(task_id), app.tasks(handler="quote")
    print("shows plaintext:", "secret" in repr(handle.checkpoints()))
    handle.send("resume", True)
    with app.worker():
        result = handle.result(timeout=60)
    print(result, app.handle(child.id).result(), *(event.value["number"] for event in handle.events()))


if __name__ == "__main__":
    finish(sys.argv[2]) if sys.argv[1] == "finish" else start()
