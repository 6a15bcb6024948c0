"""Collect the costs that one run of a handler reports. ``_rules/run_cost.py`` decides who pays what."""

import threading
from collections.abc import Sequence

from msgspec.structs import replace

from taskmq._handlers.control_flow import permanent
from taskmq._jobs.long_tasks.runtime import Runtime
from taskmq._model.message import Delivery
from taskmq._rules.run_cost import NO_HISTORY, NO_REPORTS, Reports, charge_run, reported_cost
from taskmq.errors import InvalidArgument


class Meter:
    """The reports of one run, whose threads may make them at the same time.

    After each change, ``Delivery._cost`` is the charge that applies if the run is killed or abandoned now.
    ``checkpoints`` are the names of the checkpoints around a report, outermost first.
    """

    __slots__ = (
        *("_delivery", "_is_closed", "_lock", "_reporting_checkpoints", "_runtime", "_stored_repeatable"),
        *("history", "reports"),
    )

    def __init__(self, runtime: Runtime, delivery: Delivery) -> None:
        self.reports = NO_REPORTS
        self.history = NO_HISTORY
        """The costs of earlier runs, once the journal has loaded them."""
        self._runtime = runtime
        self._delivery = delivery
        self._stored_repeatable = 0
        self._reporting_checkpoints: tuple[str, ...] = ()
        """The last two checkpoints whose reports are above 0."""
        self._is_closed = False
        self._lock = threading.RLock()

    def add(self, cost: int, checkpoints: Sequence[str], *, is_repeatable: bool) -> None:
        """Add the cost of one call to the total."""
        with self._lock:
            reports = self.reports
            repeatable = reports.repeatable + cost if is_repeatable else reports.repeatable
            self.reports = Reports((reports.total or 0) + cost, repeatable, reports.unreported_tries)
            if cost and checkpoints:
                self._reporting_checkpoints = (*self._other_checkpoints(checkpoints)[-1:], checkpoints[-1])
            self._publish()

    def set_total(self, total: int, checkpoints: Sequence[str]) -> None:
        """Replace the total. If that would discard another checkpoint's report, add to it and raise InvalidArgument."""
        with self._lock:
            if checkpoints and (other_names := self._other_checkpoints(checkpoints)):
                self.add(total, checkpoints, is_repeatable=False)
                message = (
                    f"report_cost({total}) in checkpoint {checkpoints[-1]!r} would replace the report of checkpoint "
                    f"{other_names[-1]!r}: pass the cost of each call to add_cost instead"
                )
                raise permanent(InvalidArgument(message))
            self.reports = Reports(total, min(total, self.reports.repeatable), self.reports.unreported_tries)
            if checkpoints or not total:
                self._reporting_checkpoints = tuple(checkpoints[-1:]) if total else ()
            self._publish()

    def _other_checkpoints(self, checkpoints: Sequence[str]) -> list[str]:
        return [name for name in self._reporting_checkpoints if name != checkpoints[-1]]

    def count_unreported_try(self) -> None:
        """Count a try of a checkpoint that has failed without a report, and is retried."""
        with self._lock:
            self.reports = replace(self.reports, unreported_tries=self.reports.unreported_tries + 1)
            self._publish()

    def record_stored_repeatable(self, repeatable: int) -> None:
        """Record that the store has this repeatable sum, so the next run will not charge the customer for it."""
        with self._lock:
            self._stored_repeatable = repeatable
            self._publish()

    def close(self) -> Reports:
        """Return the reports of a run that has ended. A thread that outlives it no longer changes the delivery."""
        with self._lock:
            self._is_closed = True
            return self.reports

    def _publish(self) -> None:
        if self._is_closed:
            return
        history, reports = self.history, self.reports
        cost = charge_run(history, reports, None)[0] if reports.total is None else reported_cost(history, reports)
        # The next run would charge an unstored repeatable cost again, so the customer does not pay it now.
        if reports.repeatable > self._stored_repeatable:
            unstored_amount = max(0, reports.repeatable - max(history.max_repeatable, self._stored_repeatable))
            cost = replace(cost, customer_amount=cost.customer_amount - unstored_amount)
        self._delivery._cost = cost
        if self._runtime.on_reported_cost is not None:
            self._runtime.on_reported_cost(self._delivery)
