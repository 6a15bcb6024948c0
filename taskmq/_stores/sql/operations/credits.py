"""Change the credit of a customer, and carry its usage between stores (_rules/partition_budget.py).

The balance is part of the partition's row. ``taskmq_credit_keys`` is accessed only here, under the queue's lock. A
customer's next credit deletes its expired keys.
"""

from collections.abc import Callable, Mapping
from functools import cache

from taskmq._rules import partition_budget
from taskmq._rules.budget import Spending
from taskmq._rules.partition_budget import CREDIT_KEY_LIFETIME, Account
from taskmq._rules.partition_settings import NO_SETTINGS, apply_declaration
from taskmq._stores.base import Store
from taskmq._stores.common.inheritance import inherit_before_change
from taskmq._stores.common.limit_encoding import budget_in
from taskmq._stores.common.near_budget import rank_near_budget
from taskmq._stores.sql.engine import Engine
from taskmq._stores.sql.operations.locking import locked_queues
from taskmq._stores.sql.operations.queue_state import QueueState
from taskmq._stores.sql.rows.partitions import PartitionRow, decode_account, decode_spending
from taskmq._stores.sql.session import Session
from taskmq._stores.values.usage import Usage, key_digest

_OF_CUSTOMER = "taskmq_credit_keys WHERE namespace=:namespace AND queue_id=:queue AND code=:code"
_HAS_KEY = f"SELECT 1 FROM {_OF_CUSTOMER} AND digest=:digest AND added_at>:cutoff"
_DELETE_ALL = f"DELETE FROM {_OF_CUSTOMER}"
_DELETE_EXPIRED = f"{_DELETE_ALL} AND added_at<=:cutoff"
_DELETE_KEY = f"{_DELETE_ALL} AND digest=:digest"
_INSERT = """
INSERT INTO taskmq_credit_keys(namespace, queue_id, code, digest, added_at)
VALUES (:namespace, :queue, :code, :digest, :added_at)
"""
_OF_QUEUE = "queue_id=(SELECT queue_id FROM taskmq_queues WHERE namespace=:namespace AND name=:name)"
_KEYS = f"SELECT digest, added_at FROM {_OF_CUSTOMER}"
_CUSTOMERS = f"""
SELECT code FROM taskmq_flows WHERE {_OF_QUEUE} AND (spending IS NOT NULL OR account IS NOT NULL)
UNION SELECT code FROM taskmq_credit_keys WHERE namespace=:namespace AND {_OF_QUEUE}
"""
_USAGE = f"""
SELECT code, budget, fixed_budget, account, spending FROM taskmq_flows
WHERE {_OF_QUEUE} AND (spending IS NOT NULL OR account IS NOT NULL)
"""

Change = Callable[[PartitionRow, int], None]
"""Changes a customer at the given time."""


class SqlCredits(Store):
    """The credits and the usage of customers in the SQL store."""

    _engine: Engine

    def add_credit(self, queue: str, code: str, amount: int, key: str) -> bool:
        return self._change_once(
            queue, code, key, {}, lambda customer, _: partition_budget.add_credit(customer, amount)
        )

    def merge_usage(self, queue: str, code: str, usage: Usage) -> None:
        def merge(customer: PartitionRow, now: int) -> None:
            partition_budget.merge(customer, usage.spending, usage.account, now)

        self._change_once(queue, code, usage.move_key, usage.credit_keys, merge)

    def _change_once(self, queue: str, code: str, key: str, other_keys: Mapping[str, int], change: Change) -> bool:
        inherit_before_change(self, queue, code)
        digest = key_digest(key)
        is_new = self._engine.write(lambda session: _change_once(session, queue, code, digest, other_keys, change))
        self._engine.signal()
        return is_new

    def customers_with_usage(self, queue: str) -> list[str]:
        rows = self._engine.read(lambda queries: queries.query(_CUSTOMERS, name=queue), long=True)
        return sorted(code for (code,) in rows)

    def customers_near_budget(self, queue: str, count: int) -> list[str]:
        rows, decode_budget = (
            self._engine.read(lambda queries: queries.query(_USAGE, name=queue), long=True),
            cache(budget_in),
        )
        customers = (
            (code, decode_budget(budget, fixed_budget), None if account is None else decode_account(account), spending)
            for code, budget, fixed_budget, account, spending in rows
        )
        return rank_near_budget(customers, decode_spending, self.now(), count)

    def begin_usage_move(self, queue: str, code: str) -> Usage:
        return self._engine.write(lambda session: _begin_move(session, queue, code))

    def finish_usage_move(self, queue: str, code: str) -> None:
        self._engine.write(lambda session: _finish_move(session, queue, code))


def _change(queue_state: QueueState, code: str, change: Change) -> PartitionRow:
    """Change a customer of a locked queue, which is created if necessary, and return it."""
    queue_state.load_codes([code])
    customer = queue_state.partition_for(code, queue_state.session.spare_flow_ids(1)[0])
    apply_declaration(customer, NO_SETTINGS, queue_state.plan)
    change(customer, queue_state.session.now())
    queue_state.follow_settings(customer)
    return customer


def _change_once(
    session: Session, queue: str, code: str, digest: str, other_keys: Mapping[str, int], change: Change
) -> bool:
    """Change a customer and store the keys, unless the key with this digest is recent."""
    with locked_queues(session, [queue]) as queue_states:
        queue_id, now = queue_states[queue].row.queue_id, session.now()
        if session.query(_HAS_KEY, queue=queue_id, code=code, digest=digest, cutoff=now - CREDIT_KEY_LIFETIME):
            return False
        session.execute(_DELETE_EXPIRED, queue=queue_id, code=code, cutoff=now - CREDIT_KEY_LIFETIME)
        for other_digest in other_keys:
            session.execute(_DELETE_KEY, queue=queue_id, code=code, digest=other_digest)
        for new_digest, added_at in {**other_keys, digest: now}.items():
            session.execute(_INSERT, queue=queue_id, code=code, digest=new_digest, added_at=added_at)
        _change(queue_states[queue], code, change)
    return True


def _begin_move(session: Session, queue: str, code: str) -> Usage:
    with locked_queues(session, [queue]) as queue_states:
        customer = _change(queue_states[queue], code, partition_budget.begin_move)
        rows = session.query(_KEYS, queue=queue_states[queue].row.queue_id, code=code)
    return Usage(customer.spending or Spending(), customer.account or Account(), {row[0]: row[1] for row in rows})


def _finish_move(session: Session, queue: str, code: str) -> None:
    with locked_queues(session, [queue]) as queue_states:
        _change(queue_states[queue], code, lambda customer, _: partition_budget.finish_move(customer))


def delete_credit_keys(session: Session, queue_id: int, code: str) -> None:
    """Delete the keys of a customer's credits."""
    session.execute(_DELETE_ALL, queue=queue_id, code=code)
