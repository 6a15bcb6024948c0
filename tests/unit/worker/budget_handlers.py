"""The app of ``test_budgets.py``. Child processes import it."""

import os
import signal

from taskmq import App, Defer, Limit, Retry, current

app = App(os.environ.get("BUDGET_TEST_URL", "memory://"))


@app.task(name="ask", limit=Limit("llm", budget="100/h", cost=60))
def ask(cost: int) -> None:
    current().report_cost(cost)


@app.task(name="ask_async", limit=Limit("llm", budget="100/h", cost=60))
async def ask_async(cost: int) -> None:
    current().report_cost(cost)


@app.task(name="rejected", limit=Limit("api", 1))
def rejected() -> None:
    raise Defer("1h", limit=True)


@app.task(name="ask_and_die", limit=Limit("llm", budget="100/h", cost=60), retry=Retry(max_attempts=1))
def ask_and_die(cost: int) -> None:
    current().report_cost(cost)
    os.kill(os.getpid(), signal.SIGKILL)
