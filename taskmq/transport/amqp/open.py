"""Open the store for an ``amqp://`` or ``amqps://`` URL."""

from __future__ import annotations

from taskmq._utils.clock import Clock
from taskmq.transport.amqp.settings import Settings
from taskmq.transport.amqp.transport import AmqpTransport


def open_url(url: str, *, namespace: str = "default", clock: Clock | None = None) -> AmqpTransport:
    """Return a store that is connected to the broker."""
    store = _store(Settings(url), namespace, clock)
    try:
        store.open()
    except BaseException:
        store.close()
        raise
    return store


def _store(settings: Settings, namespace: str, clock: Clock | None) -> AmqpTransport:
    if settings.state is None:
        return AmqpTransport(settings, namespace, clock)
    from taskmq.transport.amqp.stateful_transport import StatefulAmqpTransport  # it needs SQLAlchemy

    return StatefulAmqpTransport(settings, settings.state, namespace, clock)
