"""Search for the highest rate of a library."""

import math
from collections.abc import Callable

from bench.fleet.runs import Figures, Fleet
from bench.support.bottlenecks import BottleneckError, check_proxy, check_slots

AMPLE_FLEET = Fleet(workers=4, slots=192, producers=24, round_trip=0, warm_up_time=1.0, max_handler_time=0.02)
"""The fleet with which a search begins. It has no proxy, which would take CPU time from the library."""
RATE_STEP, MAX_RATE_STEPS = 1.5, 12
"""The search changes the offered rate by this factor, until an overload begins or ends."""
MAX_PRODUCER_FACTOR, NOTICEABLE_GAIN = 8, 1.1
"""Producers that fall behind are doubled, up to this multiple, for as long as that raises the rate by this factor."""


def find_highest(run: Callable[[Fleet], Figures], fleet: Fleet) -> Figures:
    """Return the run with the highest throughput. The last offered rate lies between the two before it.

    Raise BottleneckError if the slots, the producers or the proxy were the limit.
    """
    runs, step, max_producers = list[Figures](), RATE_STEP, MAX_PRODUCER_FACTOR * fleet.producers
    for _ in range(MAX_RATE_STEPS):
        figures = run(fleet)
        if step == RATE_STEP:
            fleet, figures = _add_producers(run, fleet, figures, max_producers)
        check_slots(figures.throughput, fleet.mean_handler_time, fleet.workers * fleet.slots)
        check_proxy(figures.proxy_share)
        runs.append(figures)
        if step < RATE_STEP:
            return max(runs, key=lambda figures: figures.throughput)._replace(is_overload=False)  # it needs no remark
        if figures.is_overload != runs[0].is_overload:
            step = math.sqrt(RATE_STEP)
        fleet = fleet._replace(rate=round(fleet.rate / step if figures.is_overload else fleet.rate * step))
    raise BottleneckError(f"the search has ended at {fleet.rate:,}/s without a result; begin with a closer rate")


def _add_producers(
    run: Callable[[Fleet], Figures], fleet: Fleet, figures: Figures, max_producers: int
) -> tuple[Fleet, Figures]:
    """Return the fleet whose producers are not the limit, and its run."""
    while figures.lacks_tasks:
        if fleet.producers >= max_producers:
            raise BottleneckError(f"{fleet.producers} producers have limited the rate; begin with more")
        larger_fleet = fleet._replace(producers=2 * fleet.producers)
        larger_figures = run(larger_fleet)
        if larger_figures.throughput < NOTICEABLE_GAIN * figures.throughput:
            break
        fleet, figures = larger_fleet, larger_figures
    return fleet, figures
