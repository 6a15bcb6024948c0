"""Any two features either keep both promises across a deployment, or are rejected as ``rejections.py`` lists."""

import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from taskmq import TaskMQError
from tests.support.rabbitmq_server import GROUP
from tests.support.work import require_starts
from tests.system.pairs import page, rejections
from tests.system.pairs.backends import open_backend
from tests.system.pairs.features import FEATURES
from tests.system.pairs.scenario import Feature, Scenario, is_rejection
from tests.system.pairs.selection import ALL_PAIRS, covering_each_feature, groups

MIN_STARTS = 2
GROUPS = groups(size=5)
EACH_FEATURE = covering_each_feature(GROUPS)
DEPLOYMENTS = [{"deploy_after": runs, "crashes": crashes} for runs in (1, 2) for crashes in (False, True)]


@pytest.fixture
def folder() -> Iterator[Path]:
    """Return a folder that is deleted immediately, because ``tmp_path`` would keep thousands of databases."""
    with tempfile.TemporaryDirectory(prefix="pairs") as path:
        yield Path(path)


def case(store: str, features: Sequence[type[Feature]], *values: object):
    name = "+".join(feature.__name__ for feature in features)
    return pytest.param(store, features, *values, id=f"{store}-{name}", marks=[GROUP] * store.startswith("rabbitmq"))


def verify(store: str, features: Sequence[type[Feature]], folder: Path, **deployment) -> None:
    errors = rejections.expected_errors(store, features)
    with open_backend(store, folder) as backend, Scenario(backend, features, **deployment) as scenario:
        if errors:
            with pytest.raises(TaskMQError) as raised:  # noqa: PT012  # RabbitMQ rejects the reading of records
                scenario.run()
                scenario.check()
            assert is_rejection(raised.value)
            assert any(error in str(raised.value) for error in errors)
        else:
            scenario.run()
            scenario.check()
            require_starts("pairs", store, len(scenario.runs), MIN_STARTS)


@pytest.mark.parametrize("feature", FEATURES, ids=lambda feature: feature.__name__)
def test_promise_is_broken_if_the_feature_is_off(feature: type[Feature], folder: Path) -> None:
    with open_backend("sqlite", folder) as backend, Scenario(backend, [feature], switched_on=False) as scenario:
        scenario.run()
        with pytest.raises(AssertionError):
            scenario.features[0].check()


@pytest.mark.parametrize(("store", "features"), [case("sqlite", pair) for pair in rejections.PAIRS])
def test_pair(store: str, features: Sequence[type[Feature]], folder: Path) -> None:
    verify(store, features, folder)


@pytest.mark.parametrize(
    ("store", "features", "deployment"),
    [
        case(store, group, DEPLOYMENTS[index % len(DEPLOYMENTS)])
        for store, selection in {"sqlite": GROUPS, "redis": EACH_FEATURE, "postgresql": EACH_FEATURE}.items()
        for index, group in enumerate(selection)
    ],
)
def test_group_of_pairs(store: str, features: Sequence[type[Feature]], deployment: dict, folder: Path) -> None:
    verify(store, features, folder, **deployment)


def test_groups_contain_every_pair_that_is_not_rejected() -> None:
    missing = {pair for pair in ALL_PAIRS if not any(pair[0] in group and pair[1] in group for group in GROUPS)}
    assert missing == set(rejections.PAIRS)


def cells() -> Iterator:
    """Yield the cells of the stores that ``test_group_of_pairs`` does not cover, and every rejection."""
    for store, rejected in rejections.STORES.items():
        ignored = [feature for name, feature in rejections.IGNORED if name == store]
        supported = [feature for feature in FEATURES if feature not in (*rejected, *ignored)]
        is_covered = store in ("memory", "sqlite", "redis", "postgresql")
        for feature in rejected if is_covered else (*supported, *rejected):
            yield case(store, [feature])


@pytest.mark.parametrize(("store", "features"), list(cells()))
def test_cell_of_the_manual(store: str, features: Sequence[type[Feature]], folder: Path) -> None:
    verify(store, features, folder)


@pytest.mark.parametrize(("store", "features"), [case(store, [feature]) for store, feature in rejections.IGNORED])
def test_ignored_feature_has_no_effect(store: str, features: Sequence[type[Feature]], folder: Path) -> None:
    with open_backend(store, folder) as backend, Scenario(backend, features) as scenario:
        scenario.run()
        with pytest.raises(AssertionError):
            scenario.features[0].check()


def test_tables_of_the_manual_are_current() -> None:
    text = page.PAGE.read_text()
    assert text == page.with_current_tables(text), "run: python -m tests.system.pairs.page"
