"""Measure a claim among many limit keys that all have room and parked tasks, relative to a claim among 20.

python -m bench.scaling.limit_keys [STORE…] [KEYS]
"""

from pathlib import Path
from tempfile import TemporaryDirectory

from bench.support.common import Median, alternate, duration, report, seconds
from bench.support.stores import NAMES, each_store
from tests.stores.factories import STORES
from tests.stores.scenarios.kit import Kit
from tests.support.many_keys import SITUATIONS, prepare

FEW_KEYS, CLAIM_SIZE, ROUNDS = 20, 8, 11


def time_claim(kit: Kit) -> float:
    """Return the seconds of one claim."""

    def claim() -> None:
        assert len(kit.request_claim(CLAIM_SIZE).deliveries) == CLAIM_SIZE

    return seconds(claim)


def time_claim_among_few_keys(kit: Kit, situation: str) -> float:
    """Return the seconds of one claim. The store is filled again for each, because a claim serves all of its keys."""
    kit.store.flush()
    prepare(kit, situation, FEW_KEYS)
    return time_claim(kit)


def measure(store: str, key_count: int) -> None:
    """Report the claim among many keys in each situation."""
    for situation in SITUATIONS:
        with (
            TemporaryDirectory() as first_folder,
            TemporaryDirectory() as second_folder,
            Kit(STORES[store], Path(first_folder)) as few_kit,
            Kit(STORES[store], Path(second_folder)) as many_kit,
        ):
            few, many = measure_both(few_kit, many_kit, situation, key_count)
        row = f"a claim among {key_count:,} limit keys with {situation}, relative to {FEW_KEYS} keys"
        report(row, NAMES[store], many, duration, many.over(few))


def measure_both(few_kit: Kit, many_kit: Kit, situation: str, key_count: int) -> list[Median]:
    """Return the times of claims among few and among many keys."""
    prepare(many_kit, situation, key_count)
    return alternate([lambda: time_claim_among_few_keys(few_kit, situation), lambda: time_claim(many_kit)], ROUNDS)


if __name__ == "__main__":
    each_store(measure, 10_000)
