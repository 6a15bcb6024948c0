"""Show the values in the failed assertions of promises."""

import pytest

pytest.register_assert_rewrite("tests.pairs.features", "tests.pairs.scenario")
