"""The credits and the usage of customers (_rules/partition_budget.py)."""

from functools import cache

from msgspec.structs import astuple

from taskmq._rules.budget import Spending
from taskmq._rules.partition_budget import Account
from taskmq._rules.partition_settings import BudgetSetting, plan_of
from taskmq._stores.common.inheritance import inherit_before_change
from taskmq._stores.common.near_budget import rank_near_budget
from taskmq._stores.redis.client.scripts import script
from taskmq._stores.redis.inspect import RedisInspect
from taskmq._stores.redis.partition_state import account_in, own_budget, spending_in
from taskmq._stores.redis.records import config
from taskmq._stores.values.usage import Usage, key_digest

USAGE = script("usage")


class RedisCredits(RedisInspect):
    """Change the credits of customers, and carry their usage between stores."""

    def add_credit(self, queue: str, code: str, amount: int, key: str) -> bool:
        inherit_before_change(self, queue, code)
        return bool(self._change_usage(queue, code, "credit", key_digest(key), amount))

    def merge_usage(self, queue: str, code: str, usage: Usage) -> None:
        charges = "".join(f"{charge.at},{charge.amount} " for charge in usage.spending.charges)
        spending, account = f"0,{usage.spending.period}\n{charges}\n", ",".join(map(str, astuple(usage.account)))
        credit_keys = "".join(f"{digest},{added_at} " for digest, added_at in usage.credit_keys.items())
        inherit_before_change(self, queue, code)
        self._change_usage(queue, code, "merge", key_digest(usage.move_key), spending, account, credit_keys)

    def customers_near_budget(self, queue: str, count: int) -> list[str]:
        spendings, accounts = self._read_hash(queue, "spending"), self._read_hash(queue, "accounts")
        if not (codes := spendings.keys() | accounts.keys()):
            return []
        overrides, fixed_budgets = self._read_hash(queue, "overrides"), self._read_hash(queue, "fixed")
        plan = plan_of(config(self._runner.command("GET", self._at_queue(queue).of_queue("conf", queue)) or b""))
        decode_budget = cache(own_budget)

        def budget_of(code: bytes) -> BudgetSetting:
            text = overrides.get(code + b"\0")
            return plan.budget if text is None else decode_budget(text, fixed_budgets.get(code))

        customers = (
            (
                code.decode(),
                budget_of(code),
                account_in(accounts[code]) if code in accounts else None,
                spendings.get(code),
            )
            for code in codes
        )
        return rank_near_budget(customers, spending_in, self.now(), count)

    def _read_hash(self, queue: str, name: str) -> dict[bytes, bytes]:
        """Read one of a queue's hashes in pieces that do not block the server."""
        key, cursor, values = self._at_queue(queue).of_queue(name, queue), None, dict[bytes, bytes]()
        while cursor != b"0":
            cursor, fields = self._runner.command("HSCAN", key, cursor or 0, "COUNT", 1000)
            values.update(zip(fields[::2], fields[1::2], strict=True))
        return values

    def begin_usage_move(self, queue: str, code: str) -> Usage:
        self._change_usage(queue, code, "begin")
        keys = self._at_queue(queue)
        spending, account, members = self._commands(
            [
                ("HGET", keys.of_queue("spending", queue), code),
                ("HGET", keys.of_queue("accounts", queue), code),
                ("ZRANGEBYLEX", keys.of_queue("credits", queue), f"[{code}\0", f"({code}\1"),
            ]
        )
        fields = (member.decode().split("\0") for member in members)
        return Usage(
            spending_in(spending) if spending else Spending(),
            account_in(account) if account else Account(),
            {digest: int(added_at) for _, digest, added_at in fields},
        )

    def finish_usage_move(self, queue: str, code: str) -> None:
        self._change_usage(queue, code, "finish")

    def _change_usage(self, queue: str, code: str, *arguments: str | int) -> int:
        return int(self._run(USAGE, queue, code, *arguments, key_group=self._key_group(queue), idempotent=True))

    def customers_with_usage(self, queue: str) -> list[str]:
        codes: set[bytes] = set()
        for command, name in (("HSCAN", "spending"), ("HSCAN", "accounts"), ("ZSCAN", "credits")):
            key, cursor = self._at_queue(queue).of_queue(name, queue), None
            while cursor != b"0":
                cursor, fields = self._runner.command(command, key, cursor or 0, "COUNT", 1000)
                codes.update(field.partition(b"\0")[0] for field in fields[::2])
        return sorted(code.decode() for code in codes)
