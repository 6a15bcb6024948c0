"""Every fake-clock scenario has a real-time test here or a reason in ``omitted_scenarios.py``."""

import re
from pathlib import Path

from tests.stores.amqp.omitted_scenarios import NOT_ASKED
from tests.stores.limitations.amqp import BROKER_ONLY, CLOCK, WITH_STATE_DB
from tests.stores.scenarios.suite import FAMILIES, scenarios


def _tests(*files: str) -> set[str]:
    source = "".join(Path(__file__).with_name(file).read_text(encoding="utf-8") for file in files)
    return set(re.findall(r"^def test_(\w+)", source, re.MULTILINE))


def test_clock_dependent_scenarios_have_real_time_variants() -> None:
    clock_limited = {name for table in (BROKER_ONLY, WITH_STATE_DB) for name, why in table.items() if why == CLOCK}
    limited = {name for name in clock_limited if name not in FAMILIES}
    limited |= set(scenarios([family for family in FAMILIES if family in clock_limited]))
    covered = _tests("test_delays.py", "test_expiry.py", "test_keys.py", "test_leases.py")
    assert limited - covered == set(NOT_ASKED)
    assert covered - limited == {"delay_can_exceed_longest_delay_queue", "task_that_expires_unstarted_frees_its_key"}
