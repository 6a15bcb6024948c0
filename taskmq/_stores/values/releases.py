"""The numbers with which a store records the oldest release that may write to it (common/writers.py)."""

from taskmq.errors import ConfigError

ANY_RELEASE = 0
PLANS_RELEASE = 400
"""The first release with fixed periods and credits. It is also the first that knows the record."""
KNOWN_RELEASE = PLANS_RELEASE
"""The newest record that this code accepts. Raise it in the release that begins to write a higher one."""


def release_name(release: int) -> str:
    """Return a release as users know it, such as ``4.0``."""
    return f"{release // 100}.{release % 100}"


def check_oldest_writer(store_name: str, release: int) -> None:
    """Raise ConfigError if a store with this record has data that this code could damage."""
    if release > KNOWN_RELEASE:
        raise ConfigError(
            f"{store_name} has data that a newer taskmq has written, and that this one could damage: upgrade this "
            f"process to taskmq {release_name(release)} or later"
        )
