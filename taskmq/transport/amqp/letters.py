"""Looking through a queue of the broker: dead letters, and what workers say of themselves.

A broker finds no message by its id, so whoever looks for one takes them all, one by one, and gives back what it does
not want, in the old order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection
from functools import partial

from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from taskmq.state import TaskState
from taskmq.transport.amqp.link import Link, Parcel
from taskmq.transport.amqp.questions import Steps, getting, publishing
from taskmq.transport.amqp.records import StoredTask, decode

MOST = 10_000
"""Most messages of a queue that are looked at."""
PATIENCE = 60.0


def sift(
    link: Link, queue: str, judge: Callable[[bytes], bool | Parcel], enough: Callable[[], bool] = lambda: False
) -> None:
    """Show these messages to ``judge``, the oldest first: they stay, or go, or go where a parcel sends them."""

    def work(channel: Channel) -> Steps[None]:
        get, publish = getting(channel), publishing(channel)
        yield publish()
        others: list[int] = []
        while not enough() and len(others) < MOST and (found := (yield get(queue))) is not None:
            method, _, body = found
            verdict = judge(body)
            if verdict is False:
                others.append(method.delivery_tag)
                continue
            if isinstance(verdict, Parcel):
                exchange, key, properties, text = verdict
                yield publish(exchange, key, text, properties, True)  # mandatory
            channel.basic_ack(method.delivery_tag)
        for tag in others:
            channel.basic_nack(tag, requeue=True)
        yield partial(channel.queue_declare, queue, passive=True)  # the answer comes after all that was sent before

    try:
        link.ask(work, PATIENCE)
    except ChannelClosedByBroker as error:
        if error.reply_code != 404:  # there have never been any
            raise


def browse(link: Link, queue: str, now: int) -> list[StoredTask]:
    """The dead letters in this queue; those whose retention is over are deleted."""
    found: list[StoredTask] = []

    def see(body: bytes) -> bool:
        task = decode(body)
        over = (task.ended_at or now) + task.kept(TaskState.FAILED) <= now
        if not over:
            found.append(task)
        return over

    sift(link, queue, see)
    return found


def deaths(link: Link, queue: str, now: int) -> Counter[tuple[str, int]]:
    """How many notices of death there are in this queue, by a task's id and its replays."""
    return Counter((task.id, task.replays) for task in browse(link, queue, now))


def replay(link: Link, queue: str, wanted: Collection[str], again: Callable[[StoredTask], Parcel] | None) -> set[str]:
    """Send these dead letters again, or to nobody, and forget them here; the ids of those that were found."""
    done: set[str] = set()

    def see(body: bytes) -> bool | Parcel:
        task = decode(body)
        if task.id not in wanted or task.id in done:
            return False
        done.add(task.id)
        return True if again is None else again(task)

    sift(link, queue, see, lambda: len(done) == len(wanted))
    return done


__all__ = ["browse", "deaths", "replay", "sift"]
