"""Django tasks, to be imported after Django is configured."""

import asyncio
import threading
from datetime import date
from typing import Any

from asgiref.sync import sync_to_async
from django.contrib.auth.models import User
from django.tasks import task

from taskmq import Retry


class Unlucky(Exception):
    """An exception of the project's own."""


@task
def add(one: int, other: int = 1) -> int:
    return one + other


@task(partition=lambda customer, event: customer, key=lambda customer, event: f"{customer}/{event}")
def process_event(customer: str, event: str) -> None: ...


@task(partition=None)
def book() -> None: ...


@task(priority=100)
def due(day: date) -> str:
    return day.strftime("%A")


@task(takes_context=True)
def unlucky_once(context: Any, name: str) -> str:
    """It has a second attempt, in which it sees the error of the first one."""
    if context.attempt == 1:
        raise Unlucky("the first time\nnever works")
    return f"{name}: {context.task_result.errors[0].exception_class.__name__}"


@task
def fail() -> None:
    raise ValueError("no")


@task(retry=Retry(max_attempts=1), key=lambda account: f"close-{account}")
def close(account: int) -> None:
    raise ValueError(account)


@task(takes_context=True)
async def count_users(context: Any) -> list[int]:
    await asyncio.sleep(0)
    return [context.attempt, await User.objects.acount()]


@task(queue="mail")
def greet(name: str) -> str:
    return name


@task(takes_context=True)
def own_id(context: Any) -> str:
    return str(context.task_result.id)


@task
async def orm_thread() -> int:
    """Return the thread of its ORM calls, once another attempt is in such a call too."""
    await sync_to_async(meeting.wait)(30)
    return await sync_to_async(threading.get_ident)()


meeting = threading.Barrier(2)


@task
def echo(value):
    return value


@task
async def render_page():
    return {"content": b"<p>hello</p>"}


@task
def reverse_bytes(data: bytes) -> bytes:
    return data[::-1]
