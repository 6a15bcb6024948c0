"""Values that a release has pickled, for example into a cache, get the defaults of the newer fields."""

import pickle
import subprocess
import sys

import pytest

from tests.releases.upgrade import ROLLBACK_RELEASES, extract

PROGRAM = """
from taskmq import *
from taskmq.transport.base import PartitionInfo

app = App("memory://", queues={"default": QueueConfig(max_running=5)})
message = app.ref("work", partition=Partition("acme", weight=2), limit=Limit("api", 2, rate="5/m")).message()
app.enqueue_many([message])
records = [message, app.get(message.id), app.queue("default").stats(), app.partition("default", "acme").info()]
values = [
    *(message.partition, message.limit, Retry(max_attempts=5, never=(KeyError,)), Debounce("k", 5)),
    QueueConfig(weight=2, order="aging", max_running=3, rate="9/s", on_dead="hold"),
    PartitionInfo(queue="q", code="c", ordered=False, weight=1, waiting=2, running=3, customer="acme"),
]
"""


@pytest.mark.parametrize("release", ROLLBACK_RELEASES)
def test_pickled_values_of_a_release_are_complete(release, tmp_path):
    try:
        extract(release, tmp_path, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    code = f"{PROGRAM}\nimport pickle, sys; pickle.dump((values, records), sys.stdout.buffer)"
    values, records = pickle.loads(subprocess.check_output([sys.executable, "-c", code], cwd=tmp_path))
    variables = {}
    exec(PROGRAM, variables)
    assert values == variables["values"]
    assert pickle.loads(pickle.dumps(records)) == records
