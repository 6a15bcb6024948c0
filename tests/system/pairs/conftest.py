"""Show the values in the failed assertions of promises."""

import pytest

pytest.register_assert_rewrite("tests.system.pairs.features", "tests.system.pairs.scenario")
