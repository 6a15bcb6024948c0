"""What one run of a task is charged. ``_rules/run_cost.py`` decides the amounts."""

import msgspec


class RunCost(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The charges of a run. Only the store knows the task's estimate, so some of them are numbers of estimates.

    * ``key_amount``, ``key_estimates``: What the task's limit key pays.
    * ``repeated_amount``: A cost that an earlier run has reported too. The key pays it up to the estimate.
    * ``customer_amount``, ``customer_estimates``: What the customer pays. -1 refunds the estimate of an earlier run.
    """

    key_amount: int = 0
    key_estimates: int = 0
    repeated_amount: int = 0
    customer_amount: int = 0
    customer_estimates: int = 0

    @classmethod
    def of(cls, amount: int) -> RunCost:
        """Return the cost of a run for which both the key and the customer pay this amount."""
        return cls(key_amount=amount, customer_amount=amount)

    def for_key(self, estimate: int) -> int:
        """Return the charge of the limit key."""
        return self.key_amount + self.key_estimates * estimate + min(self.repeated_amount, estimate)

    def for_customer(self, estimate: int) -> int:
        """Return the charge of the customer, which is negative for a refund."""
        return self.customer_amount + self.customer_estimates * estimate


FREE = RunCost()
