"""Collect the costs that one run of a handler reports. ``_rules/run_cost.py`` decides who pays what."""

import threading
from collections.abc import Sequence

from msgspec.structs import replace

from taskmq._handlers.control_flow import permanent
from taskmq._jobs.long_tasks.runtime import Runtime
from taskmq._model.cost import RunCost
from taskmq._model.message import Delivery
from taskmq._rules.run_cost import History, Reports, charge_run
from taskmq.errors import InvalidArgument


class Meter:
    """The reports of one run, whose threads may make them at the same time.

    ``checkpoints`` are the names of the checkpoints around a report, outermost first.
    """

    __slots__ = ("_reporting_checkpoints", "lock", "reports", "stored_repeatable")

    def __init__(self) -> None:
        self.reports = Reports()
        self.stored_repeatable = 0
        """The repeatable sum that the run has stored, and that the next run therefore knows."""
        self._reporting_checkpoints: tuple[str, ...] = ()
        """The last two checkpoints whose reports are above 0."""
        self.lock = threading.Lock()

    def add(self, cost: int, checkpoints: Sequence[str], *, is_repeatable: bool) -> None:
        """Add the cost of one call to the total."""
        with self.lock:
            self._add(cost, checkpoints, is_repeatable=is_repeatable)

    def _add(self, cost: int, checkpoints: Sequence[str], *, is_repeatable: bool) -> None:
        total, repeatable, unreported_tries = self.reports
        self.reports = Reports((total or 0) + cost, repeatable + cost * is_repeatable, unreported_tries)
        if cost and checkpoints:
            self._reporting_checkpoints = (*self._other_checkpoints(checkpoints)[-1:], checkpoints[-1])

    def set_total(self, total: int, checkpoints: Sequence[str]) -> None:
        """Replace the total. If that would discard another checkpoint's report, add to it and raise InvalidArgument."""
        with self.lock:
            if checkpoints and (other_names := self._other_checkpoints(checkpoints)):
                self._add(total, checkpoints, is_repeatable=False)
                message = (
                    f"report_cost({total}) in checkpoint {checkpoints[-1]!r} would replace the report of checkpoint "
                    f"{other_names[-1]!r}: pass the cost of each call to add_cost instead"
                )
                raise permanent(InvalidArgument(message))
            self.reports = Reports(total, min(total, self.reports.repeatable), self.reports.unreported_tries)
            if checkpoints or not total:
                self._reporting_checkpoints = tuple(checkpoints[-1:]) if total else ()

    def _other_checkpoints(self, checkpoints: Sequence[str]) -> list[str]:
        return [name for name in self._reporting_checkpoints if name != checkpoints[-1]]

    def count_unreported_try(self) -> None:
        """Count a try of a checkpoint that has failed without a report, and is retried."""
        with self.lock:
            self.reports = self.reports._replace(unreported_tries=self.reports.unreported_tries + 1)

    def cost_if_interrupted(self, history: History) -> RunCost:
        """Return what the run costs if it can store nothing more, because it is killed or abandoned.

        The next run would charge an unstored repeatable cost again, so the customer does not pay it now.
        """
        reports = self.reports
        cost, _ = charge_run(history, reports, None)
        unstored = reports.repeatable and reports.repeatable - max(history.max_repeatable, self.stored_repeatable)
        return replace(cost, customer_amount=cost.customer_amount - unstored) if unstored > 0 else cost


def meter_of(runtime: Runtime, delivery: Delivery) -> Meter:
    """Return the meter of a delivery's run, which is created on first use."""
    with runtime.lock:
        meter: Meter = delivery._meter or Meter()
        delivery._meter = meter
    return meter


def publish_cost(runtime: Runtime, delivery: Delivery, history: History) -> None:
    """Put the run's cost so far where the worker finds it if the run is killed or abandoned."""
    meter: Meter = delivery._meter
    with meter.lock:
        delivery._cost = meter.cost_if_interrupted(history)
        if runtime.on_reported_cost is not None:
            runtime.on_reported_cost(delivery)
