"""Queue settings and task options reach every interface from their one definition."""

from dataclasses import asdict, fields
from typing import get_args

import msgspec
import pytest

from taskmq import QueueConfig, Rate, Retry, TaskInfo, client
from taskmq._config.queue_settings import SETTINGS
from taskmq._model.envelope import OPTIONS, Envelope, RetryWire
from taskmq._model.message import Message
from taskmq._protocol import tasks
from taskmq._protocol.queues import QueueSettings
from taskmq._server.http.requests import ChangeQueue, NewQueue
from taskmq._server.http.responses import QueueObject, TaskObject
from taskmq._server.metrics import OUTCOME_LABELS
from taskmq.cli.queue import configure
from taskmq.client import requests
from taskmq.client.queue_settings import as_library, as_server, stored_config
from taskmq.options import ATTEMPT_LIMITS, PublishOptions
from taskmq.outcome import Outcome

NAMES = [field.name for field in fields(QueueConfig)]


@pytest.mark.parametrize("name", [name for name in NAMES if name != "paused"])
def test_queue_setting_has_a_command_line_option_and_a_form_field(name: str) -> None:
    (setting,) = [setting for setting in SETTINGS if setting.name == name]
    assert setting.label
    assert bool(setting.unset) == (getattr(QueueConfig(), name) is None)
    assert name in [option.name for option in configure.params]


@pytest.mark.parametrize("model", [QueueSettings, NewQueue, ChangeQueue, QueueObject, client.Queue])
def test_http_queue_model_has_every_setting(model: type[msgspec.Struct]) -> None:
    offered = {"rate" if name == "start_rate" else name.removesuffix("_ms") for name in model.__struct_fields__}
    assert set(NAMES) - offered == {"partition_budget"}, "a server rejects budgets"


def test_client_queue_has_the_defaults_of_the_server() -> None:
    queue = client.Queue(queue_id="", name="")
    defaults = msgspec.structs.asdict(QueueSettings())
    assert {name: getattr(queue, name) for name in defaults} == defaults


@pytest.mark.parametrize(
    "config",
    [
        QueueConfig(),
        QueueConfig(weight=2, order="aging", aging_step=5, max_running=3, max_queued=4, rate="5/m", lease=7),
        QueueConfig(rate=Rate(count=5, per=2, burst=9), paused=True, on_dead="hold"),
    ],
)
def test_queue_settings_survive_the_conversion_to_http_and_back(config: QueueConfig) -> None:
    created = msgspec.json.decode(requests.create_queue("mail", as_server(asdict(config))).body, type=NewQueue)
    sent = msgspec.to_builtins(created)
    assert as_library(requests.as_queue({"queue_id": "", **sent}, {})) == config
    del sent["name"]
    assert stored_config(asdict(msgspec.convert(sent, QueueSettings).config())) == config


def test_client_task_has_every_field_that_the_server_sends() -> None:
    assert set(client.Task.__struct_fields__) - {"duplicate"} == set(TaskObject.__struct_fields__)


def test_option_tables_name_existing_fields() -> None:
    assert OPTIONS.keys() <= set(Envelope.__struct_fields__) & set(TaskInfo.__struct_fields__)
    assert tasks.ENVELOPE_FIELDS.keys() <= set(tasks.TaskFields.__struct_fields__)
    assert tasks.ENVELOPE_FIELDS.keys() <= set(tasks.DispatchedOptions.__struct_fields__)
    assert {*tasks.MESSAGE_FIELDS, *tasks.ShownOptions.__struct_fields__} <= set(tasks.Submit.__struct_fields__)
    assert set(tasks.MESSAGE_FIELDS.values()) <= set(Message.__struct_fields__)
    assert ATTEMPT_LIMITS.keys() <= set(tasks.ENVELOPE_FIELDS.values()) <= set(Envelope.__struct_fields__)
    assert ATTEMPT_LIMITS.keys() <= PublishOptions.__annotations__.keys()


def test_stored_and_submitted_policies_have_the_same_defaults() -> None:
    retry = Retry(cap=300.0)
    assert tasks.RetryPolicy().wire() == RetryWire() == RetryWire(retry.backoff, retry.base, retry.cap, retry.jitter)


def test_defaults_that_stored_digests_omit_are_unchanged() -> None:
    released = {
        "handler_version": "v1", "payload_version": "v1", "payload": None, "priority": 0, "delay_ms": 0,
        "max_attempts": 3, "partition_weight": 1, "retention_ms": 604_800_000,
    }  # fmt: skip
    assert released.items() <= tasks.DEFAULTS.items()
    assert tasks.RETRY_DEFAULTS == {"backoff": "exponential", "base_ms": 1000, "cap_ms": 300_000, "jitter": True}


def test_every_outcome_has_its_released_metric_label() -> None:
    assert [OUTCOME_LABELS[kind] for kind in get_args(Outcome)] == [
        "ack",
        "retry",
        "defer",
        "yield",
        "dead",
        "await",
        "leave",
        "retry",
        "defer",
        "defer",
        "yield",
        "yield",
    ]
