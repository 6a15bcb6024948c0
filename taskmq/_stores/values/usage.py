"""A customer's usage in one queue, as ``taskmq move`` carries it to another store."""

import hashlib

import msgspec

from taskmq._rules.budget import Spending
from taskmq._rules.partition_budget import Account


class Usage(msgspec.Struct):
    """The record of ``_rules/partition_budget.py``, and when each key of a credit was seen, by its digest."""

    spending: Spending
    account: Account
    credit_keys: dict[str, int]

    @property
    def move_key(self) -> str:
        """The key under which the other store adds this usage. The key of a user's credit has no control character."""
        return f"\0move {self.account.move_id}"


def key_digest(key: str) -> str:
    """Return the form in which stores keep the key of a credit."""
    return hashlib.blake2b(key.encode(), digest_size=16).hexdigest()
