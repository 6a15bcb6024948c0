"""Test sizes and samples.

``make test`` runs a sample of the files in ``CORE_FILES``, without their extended tests, and ``make test-extended`` a
sample of the rest. Both samples are fixed, so that only a change can make a commit fail. ``make test-all`` sets
TASKMQ_TEST_ALL and runs everything, as CI does each night.
"""

import os
import re
import zlib
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from random import Random

import pytest

TEST_ALL = bool(os.environ.get("TASKMQ_TEST_ALL"))
SAMPLE = os.environ.get("TEST_SAMPLE", "extended")
"""The seed of the extended run's samples."""
CORE_SAMPLE = "core"
"""The seed of the samples of ``make test``."""

_CORE_PATTERNS = (
    *(f"unit/{folder}/test_*.py" for folder in ("config", "cli/importer", "rules", "utils")),
    *(f"unit/handlers/test_{name}.py" for name in ("context", "conversion", "reading", "signature", "values")),
    *(f"unit/app/test_{name}.py" for name in ("app", "bad_inputs", "handle", "orders_within_customers", "task")),
    "unit/app/inbox/test_conversion.py",
    "unit/celery/test_tasks.py",
    "unit/cli/test_customer.py",
    "unit/django/test_backend.py",
    "unit/jobs/long_tasks/test_long_tasks.py",
    "unit/jobs/workflows/test_builder.py",
    "unit/operate/actions/test_plans.py",
    "unit/server/test_http.py",
    "unit/testing/test_sandbox.py",
    "unit/web/test_pages.py",
    *(f"unit/worker/test_{name}.py" for name in ("executor", "leases", "local_queue", "order")),
    *(f"unit/worker/test_{name}.py" for name in ("outcome_buffer", "prefetch")),
    *(f"stores/conformance/test_{store}.py" for store in ("memory", "sqlite", "postgresql", "mariadb", "redis")),
    *(f"stores/conformance/test_{store}.py" for store in ("redis_cluster", "amqp", "server")),
    "system/simulation/test_simulation.py",
    *(f"release/docs/test_{name}.py" for name in ("claims", "readme", "rules")),
    "release/packaging/test_public_surface.py",
)
CORE_FILES = frozenset(path for pattern in _CORE_PATTERNS for path in Path(__file__).parents[1].glob(pattern))
"""The files of ``make test``. All tests in other files are extended."""

extended = pytest.mark.extended
"""Marks a check that does not fit into ``make test``. ``make test-extended`` runs it, and so does CI."""
exhaustive = pytest.mark.exhaustive
"""Marks a test that only ``make test-all`` runs, because it repeats another one with a different driver or size."""
every_nth_case = pytest.mark.every_nth_case
"""``@every_nth_case(3)`` runs a third of a test's cases, except under ``make test-all``."""
every_case = every_nth_case(1)
"""Keeps a test's cases on all of its stores in a commit's CI."""
every_nth_test = pytest.mark.every_nth_test
"""``pytestmark = every_nth_test(3)`` makes a commit's CI run a third of a file's tests."""

_STORE_NAME = re.compile(r"(?<![^-])(memory|sqlite|postgresql|mariadb|server|redis(-cluster|-nolua|-plain)*)(?![^-+])")
"""A store's name as a whole parameter in a case's id: it matches in ``redis-0``, but not in ``redis.md``."""


def size[T](small: T, large: T) -> T:
    """Return ``large`` under ``make test-all``, and ``small`` otherwise."""
    return large if TEST_ALL else small


def sample[T](name: str, population: Sequence[T], count: int) -> Sequence[T]:
    """Return a sample of a population, or everything under ``make test-all``."""
    return size(Random(f"{SAMPLE} {name}").sample(population, count), population)


def every_nth[T](name: str, population: Sequence[T], step: int, seed: str) -> Sequence[T]:
    """Return every n-th item, and at least one, from a position that the seed chooses."""
    return population[_hash(name, seed) % min(step, len(population)) :: step]


def omitted_repetitions(items: Sequence[pytest.Item], seed: str) -> Iterator[pytest.Item]:
    """Yield the exhaustive tests, and the cases that ``every_nth_case`` leaves out with this seed."""
    yield from (item for item in items if item.get_closest_marker("exhaustive"))
    for test, cases in _group_sampled_items(items, _test_name).items():
        if marker := cases[0].get_closest_marker("every_nth_case"):
            yield from set(cases).difference(every_nth(test, cases, marker.args[0], seed))


def omitted_store_cases(items: Sequence[pytest.Item], seed: str) -> Iterator[pytest.Item]:
    """Yield the cases that repeat a test's other parameters on a further store.

    Each combination of the other parameters keeps its case on ``memory://``, and one on a store that the seed chooses.
    A test with ``every_nth_case`` has its own sample.
    """
    store_cases = [
        item
        for item in items
        if _store_name(item) not in (None, "memory") and not item.get_closest_marker("every_nth_case")
    ]
    for name, cases in _group_sampled_items(store_cases, _name_without_store).items():
        yield from set(cases).difference([Random(f"{seed} {name}").choice(cases)])


def omitted_file_tests(items: Sequence[pytest.Item], seed: str) -> Iterator[pytest.Item]:
    """Yield the tests that ``every_nth_test`` leaves out with this seed."""
    for file, tests in _group_sampled_items(items, lambda item: item.nodeid.partition("::")[0]).items():
        if marker := tests[0].get_closest_marker("every_nth_test"):
            yield from set(tests).difference(every_nth(file, tests, marker.args[0], seed))


def _test_name(item: pytest.Item) -> str:
    return item.nodeid.partition("[")[0].partition("@")[0]


def _case_id(item: pytest.Item) -> str:
    return str(item.callspec.id) if hasattr(item, "callspec") else ""


def _store_name(item: pytest.Item) -> str | None:
    match = _STORE_NAME.search(_case_id(item))
    return match[0] if match else None


def _name_without_store(item: pytest.Item) -> str:
    return f"{_test_name(item)} {_STORE_NAME.sub('', _case_id(item), count=1)}"


def _group_sampled_items(
    items: Sequence[pytest.Item], key: Callable[[pytest.Item], str]
) -> dict[str, list[pytest.Item]]:
    """Group the tests from which a sample is drawn, which are all except the exhaustive ones."""
    groups: dict[str, list[pytest.Item]] = {}
    for item in items:
        if not item.get_closest_marker("exhaustive"):
            groups.setdefault(key(item), []).append(item)
    return groups


def _hash(name: str, seed: str) -> int:
    return zlib.crc32(f"{seed} {name}".encode())
