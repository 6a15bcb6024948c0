"""An upgrade from the last release. ``python -m tests.release.earlier older`` opens the data of the earlier ones."""

from pathlib import Path

import pytest

from tests.release.earlier.long_tasks import check_encrypted_upgrade, check_rollback
from tests.release.earlier.upgrade import ROLLBACK_RELEASES, STORES, extract, upgrade_check


@pytest.fixture(scope="module", params=ROLLBACK_RELEASES)
def package_folder(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("release")
    try:
        extract(request.param, folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    return folder


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(
    ("release", "package_folder"), [(release, release) for release in ROLLBACK_RELEASES], indirect=["package_folder"]
)
def test_upgrade_loses_repeats_and_reorders_no_task(release, store, package_folder, tmp_path):
    upgrade_check(release)(store, package_folder, tmp_path)


def test_values_that_the_release_has_encrypted_are_read(package_folder, tmp_path):
    check_encrypted_upgrade("sqlite", package_folder, tmp_path)


@pytest.mark.parametrize("store", STORES)
def test_rollback_loses_and_repeats_no_task_or_step(store, package_folder, tmp_path):
    check_rollback(store, package_folder, tmp_path)
