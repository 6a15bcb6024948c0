"""Show the values of a failed assertion in the modules that check a recording."""

import pytest

pytest.register_assert_rewrite("tests.release.earlier.expectations", "tests.release.earlier.draining")
