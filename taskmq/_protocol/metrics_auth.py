"""Who may read metrics: a Prometheus on this machine, or one that has the operator's token."""

from __future__ import annotations

import hmac
from collections.abc import Callable

from taskmq._utils.urls import is_loopback

_FORWARDED = ("forwarded", "x-forwarded-for", "x-real-ip", "via")
"""Headers by which a proxy on this machine says that somebody else asks."""


def may_scrape(client: str | None, header: Callable[[str], str | None], token: str | None) -> bool:
    """Whether somebody at this address, with these headers, may read them."""
    if client is not None and is_loopback(client) and not any(header(name) for name in _FORWARDED):
        return True
    given = (header("authorization") or "").removeprefix("Bearer ").strip()
    return token is not None and hmac.compare_digest(given.encode(), token.encode())


__all__ = ["may_scrape"]
