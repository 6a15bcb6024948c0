"""Every night the sales of the day are imported: a task for each row, and a report when all of them are done.

    taskmq worker examples.reports.app:app     # work; the import begins at two
    python -m examples.reports.app             # begin it now, work, and print the report

``TASKMQ_URL`` tells where the tasks are.
"""

import csv
from pathlib import Path

from taskmq import App, Retry, current

app = App()

SALES = Path(__file__).with_name("sales.csv")
EUROS = {"EUR": 1.0, "PLN": 0.23, "SEK": 0.09}


@app.cron("0 2 * * *", tz="Europe/Warsaw")
@app.task(queue="reports")
def import_sales() -> str:
    """What it returns runs next, and its own task ends with the report."""
    with SALES.open(newline="") as file:
        amounts = [convert.step(float(row["price"]), row["currency"]) for row in csv.DictReader(file)]
    return report.step(amounts)


@app.task(queue="reports", retry=Retry(max_attempts=3, base=0.2, jitter=False))
def convert(price: float, currency: str) -> float:
    """In euros. The bank in Stockholm never answers at once: only these rows are tried again."""
    if currency == "SEK" and current().attempt == 1:
        raise ConnectionError("the bank does not answer")
    return price * EUROS[currency]


@app.task(queue="reports")
def report(amounts: list[float]) -> str:
    """Runs once, when the last row is done."""
    return f"{len(amounts)} sales, {sum(amounts):.2f} EUR"


def main() -> None:
    """Begin the import now."""
    run = import_sales.enqueue()
    with app.worker(queues=["reports"]):
        print(run.result(timeout="1m"))
    again = sum(step.attempt > 1 for step in run.steps())
    print(f"{again} rows were tried again; see: taskmq workflow show {run.id}")


if __name__ == "__main__":
    main()
