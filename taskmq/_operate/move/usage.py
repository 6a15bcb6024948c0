"""Move the usage and the credits of customers, so that no credit is lost or exists in both stores.

The source sets a customer's credit aside and numbers that move, the target adds the usage once for each number, and the
source then deletes it. A move that was interrupted repeats these steps with the same number. A later move takes along
what has been charged or credited at the source since.
"""

from collections.abc import Callable

from taskmq._stores.base import Store


def move_usage(source: Store, target: Store, queue: str, renew_lock: Callable[[], None]) -> None:
    """Move the usage of a queue's customers, unless the target has no budgets. The queue is paused in both stores."""
    for code in source.customers_with_usage(queue) if target.facts.complete else ():
        renew_lock()
        target.merge_usage(queue, code, source.begin_usage_move(queue, code))
        source.finish_usage_move(queue, code)
