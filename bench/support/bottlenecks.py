"""Reject a rate that the benchmark has limited, and not the library."""

MAX_SLOT_SHARE = 0.5
"""The share of the slots that the handlers' sleeps may fill. A task also occupies its slot before and after these."""
MAX_PROXY_SHARE = 0.8
"""The share of one core that a proxy may use. It cannot use a second one."""


class BottleneckError(RuntimeError):
    """A part of the benchmark has limited the rate."""


def check_slots(rate: float, handler_time: float, slots: int) -> None:
    """Raise BottleneckError if handlers of this mean duration need too many of the slots at this rate."""
    if rate * handler_time >= MAX_SLOT_SHARE * slots:
        raise BottleneckError(f"{slots} slots have limited the rate of {rate:,.0f}/s; use shorter handlers")


def check_proxy(core_share: float) -> None:
    """Raise BottleneckError if a proxy has used too much of a core."""
    if core_share >= MAX_PROXY_SHARE:
        raise BottleneckError(f"the proxy has limited the rate with {core_share:.0%} of a core; measure without it")
