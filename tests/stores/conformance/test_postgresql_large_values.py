"""Run the conformance suite on PostgreSQL with nearly every parameter and every claimed body treated as large."""

import pytest

from taskmq._stores.sql.postgresql import fast_statements, large_values, pipeline, statements
from tests.stores.conformance.sampling import sample_each_family
from tests.stores.factories import STORES
from tests.stores.scenarios import conformance
from tests.support.sizes import exhaustive, extended

pytestmark = extended


@pytest.fixture(autouse=True)
def _small_sizes(monkeypatch):
    monkeypatch.setattr(pipeline, "PART_LENGTH", 1)
    monkeypatch.setattr(large_values, "PART_LENGTH", 1000)
    for module, name in ((statements, "CLAIM"), (fast_statements, "CLAIM_PLAIN")):
        before, after = getattr(module, name).split("octet_length(t.body)")
        monkeypatch.setattr(module, name, f"{before}{2**30}{after}")


globals().update(sample_each_family(conformance(STORES["postgresql"]), 16, others=exhaustive))
