"""Mutants of pending endings."""

import pytest

from taskmq._stores.common import aborted
from tests.stores.conformance.mutants import mutant


@mutant("endings")
def pending_ending_keeps_no_record(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(aborted, "KEPT_FOR_ENDING", 0)
