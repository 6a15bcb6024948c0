"""Test sizes and samples.

``make test`` runs a sample of the files in ``CORE_FILES``, without their extended tests, and ``make test-extended`` a
sample of the rest. Both samples are fixed, so that only a change can make a commit fail. ``make test-all`` sets
TASKMQ_TEST_ALL and runs everything, as CI does each night.
"""

import os
import re
import zlib
from collections.abc import Iterator, Sequence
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
"""``@every_nth_case(3)`` makes CI run a third of the cases of a test that repeats one situation."""

_VARIANT_STORE = re.compile(r"mariadb|redis-cluster|nolua")
"""The stores that share most of their code with PostgreSQL or Redis, as they appear in the id of a test's case."""
_VARIANT_SHARE = 3


def size[T](small: T, large: T) -> T:
    """Return ``large`` under ``make test-all``, and ``small`` otherwise."""
    return large if TEST_ALL else small


def sample[T](name: str, population: Sequence[T], count: int) -> Sequence[T]:
    """Return a sample of a population, or everything under ``make test-all``."""
    return size(Random(f"{SAMPLE} {name}").sample(population, count), population)


def every_nth[T](name: str, population: Sequence[T], step: int, seed: str) -> Sequence[T]:
    """Return every n-th item, and at least one, from a position that the seed chooses."""
    return population[_hash(name, seed) % min(step, len(population)) :: step]


def omitted_tests(items: Sequence[pytest.Item], seed: str) -> Iterator[pytest.Item]:
    """Yield the tests that the sample of this seed leaves out.

    Besides the marked tests, these are the cases on a variant store, for two of three tests that run on other stores
    too. An extended test keeps those cases.
    """
    cases_by_test: dict[str, list[pytest.Item]] = {}
    for item in items:
        cases_by_test.setdefault(item.nodeid.partition("[")[0].partition("@")[0], []).append(item)
    for test, cases in cases_by_test.items():
        yield from (case for case in cases if case.get_closest_marker("exhaustive"))
        cases = [case for case in cases if not case.get_closest_marker("exhaustive")]
        variants = [case for case in cases if hasattr(case, "callspec") and _VARIANT_STORE.search(case.callspec.id)]
        if cases and (marker := cases[0].get_closest_marker("every_nth_case")):
            selected_cases = set(every_nth(test, cases, marker.args[0], seed))
            yield from (case for case in cases if case not in selected_cases)
        elif len(variants) < len(cases) and _hash(test, seed) % _VARIANT_SHARE:
            yield from (case for case in variants if not case.get_closest_marker("extended"))


def _hash(name: str, seed: str) -> int:
    return zlib.crc32(f"{seed} {name}".encode())
