"""Each route to a task, with and without ``acks_late``, meets each fault on Celery's worker and on taskmq's."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.servers import RedisServer
from tests.unit.celery.project import Project

APP = "tests.unit.celery.faults.app:app"
FAULTS = ("no fault", "child killed", "deployment", "network cut", "revoke", "time limit")


def observe(folder, arguments, **environment):
    process = Project(folder, {}, **environment).run(
        "-m", "tests.unit.celery.faults.driver", "-m", *arguments, timeout=280
    )
    assert process.returncode == 0, process.stderr[-20_000:]
    return json.loads(process.stdout)


def expected_on_taskmq(fault, case, on_celery):
    """Apply the two differences to what the project has observed on Celery's worker."""
    if fault == "time limit":  # Celery reports the failure twice
        return on_celery | {name: sorted(set(on_celery[name])) for name in ("signals", "effects")}
    if fault == "network cut" and case.endswith("late"):  # the lease is shorter than Celery's visibility timeout
        request = on_celery["requests"][0]  # Celery sometimes repeats the task after it has reconnected
        redelivery = request | {"delivery_info": request["delivery_info"] | {"redelivered": True}}
        return on_celery | {
            "requests": [request, redelivery],
            "signals": sorted([*set(on_celery["signals"]), json.dumps(["task_prerun", "NoneType"])]),
            "effects": sorted([*set(on_celery["effects"]), "start", "cleaned up"]),
        }
    return on_celery


@pytest.fixture
def server():
    redis = RedisServer()
    yield redis
    redis.stop()


@pytest.mark.parametrize("fault", FAULTS)
def test_project_observes_the_same_on_both_workers(fault, server, tmp_path_factory):
    database = f"redis+socket://{server.socket}?virtual_host="
    environment = {"FAULT": fault, "REDIS_SOCKET": str(server.socket), "RESULTS": f"{database}1", "C_FORCE_ROOT": "1"}
    with ThreadPoolExecutor() as executor:
        celery_run = executor.submit(
            observe,
            tmp_path_factory.mktemp("c"),
            ["celery", "-A", APP, "worker", "--without-mingle", "--without-gossip"],
            BROKER=f"{database}0",
            **environment,
        )
        taskmq_run = executor.submit(
            observe,
            tmp_path_factory.mktemp("t"),
            ["taskmq", "worker", APP],
            BROKER="taskmq://",
            TASKMQ_URL=f"unix://{server.socket}?db=2",
            TASKMQ_LEASE="6",
            **environment,
        )
        on_celery, on_taskmq = celery_run.result(), taskmq_run.result()
    for case, observations in on_celery.items():
        assert on_taskmq[case] == expected_on_taskmq(fault, case, observations), case
