"""Repeat a call, print a line, and close the connections at the end of the input. ``postgresql_server.py`` runs this.

python single_calls.py URL CALL COUNT
"""

import sys
from unittest.mock import patch

from taskmq import App, Debounce
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.sql.postgresql import listener
from taskmq.outcome import Ack

ARGUMENT = "x" * 96
CLAIM = Claim(queues=["default"], limit=8, worker="w", runs=False)


def main(url: str, call: str, count: int) -> None:
    """Make the calls on the connections that are named "counted"."""
    with App(f"{url}&application_name=counted") as app, App(url) as producer:
        for _ in range(count):
            if call == "lone-task":
                producer.ref("ship").enqueue(ARGUMENT)
                items = [Settlement(delivery, Ack()) for delivery in app.store.claim(CLAIM).deliveries]
                app.store.settle_and_claim(Settle(items=items), CLAIM)
            elif call == "debounce":
                app.ref("ship", debounce=Debounce("k", "1h")).enqueue(ARGUMENT)
            elif call == "replace":
                app.ref("ship", key="k", delay="1h", replace=True).enqueue(ARGUMENT)
            else:
                app.ref("ship").enqueue(ARGUMENT)
        print(flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    with patch.object(listener, "BURST_GAP", 0):  # each call stands for another process
        main(sys.argv[1], sys.argv[2], int(sys.argv[3]))
