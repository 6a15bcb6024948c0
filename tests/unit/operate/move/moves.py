"""What the tests of moves share."""

RING = ("memory", "sqlite", "redis", "mariadb", "redis-cluster", "postgresql", "memory")
"""Each kind is once left and once reached."""


class Killed(BaseException):
    """Nothing of the process is left after this."""
