"""Values that are annotated as Encrypted, wherever they travel."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Coroutine
from contextlib import nullcontext
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Annotated, Any, Final, NamedTuple, TypedDict
from uuid import UUID

import msgspec
import pydantic
import pytest
from cryptography.fernet import Fernet

from taskmq import (
    App,
    ConfigError,
    Debounce,
    Encrypted,
    EncryptionError,
    IdempotencyConflict,
    InvalidArgument,
    Limit,
    MessageConflict,
    Retry,
    TaskFailed,
    TaskState,
    current,
)
from taskmq.testing import Sandbox
from tests.stores.factories import STORES
from tests.support.signals import TIMEOUT
from tests.support.waiting import until

if TYPE_CHECKING:
    pass

KEY, OTHER_KEY = "-_" * 21 + "A=", "+/9" * 14 + "A="  # both alphabets of Base64
SECRET = "ada-has-a-cold"
Secret = Annotated[str, Encrypted]


@dataclass
class Patient:
    number: int
    name: Secret


@dataclass
class Doctor:
    number: int


@dataclass
class Consultant(Doctor):
    name: Secret = ""


class Model(pydantic.BaseModel):
    full_name: Secret = pydantic.Field(alias="fullName")
    patients: list[Patient] = []


class Names(pydantic.RootModel[list[Secret]]):
    pass


class Row(msgspec.Struct, array_like=True, tag=True):
    number: int
    name: Secret


class Pair(NamedTuple):
    number: int
    name: Secret


class Form(TypedDict):
    number: int
    name: Secret


@dataclass
class Constant:
    name: Final[Secret]


class Diagnosis(Enum):
    COLD = "cold"


@pytest.fixture
def app():
    with App("memory://", encryption_keys=[KEY]) as app:
        yield app


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Secret, SECRET),
        (Secret | None, SECRET),
        (Annotated[Any, Encrypted], {SECRET: [1]}),
        (Annotated[Doctor | Patient, Encrypted], Patient(1, SECRET)),
        (Doctor | Patient, Patient(1, SECRET)),
        (UUID | Secret, SECRET),
        (list[Secret], [SECRET, SECRET]),
        (set[Secret], {SECRET}),
        (tuple[int, Secret], (1, SECRET)),
        (dict[str, list[Patient]], {"ward": [Patient(1, SECRET)]}),
        (dict[Secret, int], {SECRET: 1}),
        (Model, Model(fullName=SECRET, patients=[Patient(1, SECRET)])),
        (Names, Names([SECRET])),
        (Row, Row(1, SECRET)),
        (Pair, Pair(1, SECRET)),
        (Form, {"number": 1, "name": SECRET}),
        ("Annotated[Sized, Encrypted]", SECRET),
    ],
    ids=str,
)
def test_arguments_and_results_arrive_unchanged_and_are_stored_encrypted(app, annotation, value):
    def echo(value):
        return value

    echo.__annotations__ = {"value": annotation, "return": annotation}
    task = app.task(echo)
    with Sandbox(app) as sandbox:
        for handle in (task.enqueue(value), task.enqueue(value=value)):
            assert handle.result() == value
            assert SECRET not in repr(handle.info())
        sandbox.assert_enqueued(task, value)
    assert task.apply(value) == value


def test_only_the_annotated_field_is_encrypted_even_in_a_subclass_or_an_untyped_result(app):
    @app.task
    def refer(doctor: Consultant):
        return {"patients": [Patient(doctor.number, SECRET)]}

    with Sandbox(app):
        handle = refer.enqueue(Consultant(7, SECRET))
        assert handle.result() == handle.status().result == {"patients": [{"number": 7, "name": SECRET}]}
        assert handle.info().result["patients"][0]["number"] == 7
        assert SECRET not in repr(handle.info())


@pytest.mark.parametrize("store", ["sqlite", "postgresql", "redis"])
def test_no_feature_stores_or_logs_plaintext(store, tmp_path, caplog):
    caplog.set_level(logging.DEBUG, "taskmq")
    folder = tmp_path / f"q{abs(hash(tmp_path)):x}"
    folder.mkdir()
    app = App("memory://", encryption_keys=[KEY], task_log=True)
    app._store = STORES[store](None, folder)

    @app.task
    def echo(text: Secret) -> Secret:
        return text

    @app.task
    def measure(strings: Any) -> int:
        return len("".join(strings))

    @app.task
    def fan_out(text: Secret) -> Annotated[list[str], Encrypted]:
        return [echo.step(text), echo.step(echo.step(text))]

    @app.batch(size=2, wait=0)
    def echo_all(strings: Annotated[list[str], Encrypted]) -> list[Secret]:
        return strings

    @app.task(debounce=lambda number, **_: Debounce(str(number), wait=0.05))
    def latest(number: int, text: Secret) -> Secret:
        return text

    def look_up() -> Secret:
        return SECRET

    @app.task
    def treat() -> list[Secret]:
        task = current()
        name = task.checkpoint("name", look_up)
        patient = task.checkpoint("patient", lambda: Patient(1, name))
        task.advance("position", Patient(2, name))
        task.emit(Patient(3, name))
        (reply,) = task.results([task.spawn("child", echo.message(name))])
        visitor = task.receive("visitor", type=Patient)
        return [name, patient["name"], task.cursor("position", type=Patient).name, reply, visitor.name]

    with app, app.worker():
        app.schedule("nightly", echo.message(SECRET), every="1d")
        treatment = treat.enqueue()
        treatment.send("visitor", Patient(4, SECRET))
        treatment.send("visitor", Patient(4, SECRET))
        workflow = app.start([echo.step(SECRET), measure.step(fan_out.step(SECRET))], key="once")
        assert treatment.result(TIMEOUT) == [SECRET] * 5
        assert [event.value["name"] for event in treatment.events()][:1] == [SECRET]
        assert workflow.result(TIMEOUT) == app.handle(workflow.id).result() == [SECRET, 2 * len(SECRET)]
        handles = [echo_all.enqueue(SECRET), echo_all.enqueue(SECRET), latest.enqueue(1, SECRET)]
        assert [handle.result(TIMEOUT) for handle in handles] == [SECRET] * 3
        assert not list(app.tasks(search=SECRET))
        task_ids = [task.id for task in app.tasks()]
        stored = repr([app.store.get(task_ids), app.store.load_checkpoints(task_ids), app.store.schedules()]).encode()
        if store == "sqlite":
            stored = b"".join(path.read_bytes() for path in folder.rglob("*") if path.is_file())
    assert b"$encrypted" in stored
    assert SECRET.encode() not in stored
    assert SECRET not in caplog.text


def clinic(url, *keys):
    app, calls = App(url, encryption_keys=list(keys)), []

    @app.task(name="record", retry=Retry(max_attempts=1))
    def record(text: Annotated[Any, Encrypted]) -> None:
        calls.append(text)

    return app, record, calls


@pytest.mark.parametrize("keys", [(), (OTHER_KEY,)], ids=["none", "other"])
def test_a_worker_without_the_key_never_calls_the_handler_and_rotation_works(keys, tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    producer, record, _ = clinic(url, KEY)
    with producer:
        handle = record.enqueue(SECRET)
        producer.schedule("nightly", record.message(SECRET), every="1d")
        app, _, calls = clinic(url, *keys)
        with app, app.worker():
            until(lambda: handle.info().misfit)
        assert (calls, handle.state(), handle.info().attempt) == ([], TaskState.QUEUED, 0)
        assert "TASKMQ_ENCRYPTION_KEYS" in handle.info().misfit.error
        app, _, calls = clinic(url, OTHER_KEY, KEY)
        with app, app.worker():
            handle.result(TIMEOUT)
            (finding,) = [finding for finding in app.doctor() if finding.check == "encryption"]
        assert calls == [SECRET]
        assert "1 task and 1 schedule; it is key 2 of this app" in finding.text


def test_a_missing_key_for_a_checkpoint_uses_no_attempt(tmp_path):
    def look_up() -> Secret:
        return SECRET

    def treat() -> int:
        name = current().checkpoint("name", lambda: look_up())
        current().receive("continue")
        return len(name)

    updated, lagging = (App(f"sqlite:///{tmp_path}/tasks.db", encryption_keys=[key]) for key in (KEY, OTHER_KEY))
    task, _ = (app.task(name="treat", retry=Retry(max_attempts=1))(treat) for app in (updated, lagging))
    with updated, lagging:
        with updated.worker():
            handle = task.enqueue()
            until(lambda: len(handle.checkpoints()) == 2 and handle.state() is not TaskState.RUNNING)
        assert SECRET not in repr(handle.checkpoints())
        handle.send("continue")
        with lagging.worker():
            until(lambda: handle.info().misfit)
        with updated.worker():
            assert handle.result(TIMEOUT) == len(SECRET)


def test_copied_or_changed_ciphertext_is_never_decrypted(app):
    @app.task
    def record(text: Secret) -> Secret:
        return text

    @app.task
    def other(text: Secret) -> None: ...

    @app.task
    def echo(value: Any) -> Any:
        return value

    @app.task
    def fan_out(value: Any) -> Any:
        return [echo.step(value), record.step(SECRET)]

    @app.task
    def parent(value: Any) -> bool:
        return current().results([current().spawn("child", fan_out.message(value))]) == [[value, SECRET]]

    with Sandbox(app) as sandbox:
        handle = record.enqueue(SECRET)
        handle.result()
        argument, result = handle.info().args[0], handle.info().result
        for ciphertext in (argument, result):
            assert echo.enqueue(ciphertext).result() == ciphertext
            assert parent.enqueue(ciphertext).result()
        changed = {"$encrypted": argument["$encrypted"][:-8] + "AAAAAAAA"}
        handles = [app.ref(other.name).enqueue(argument), app.ref(record.name).enqueue(changed)]
        sandbox.run(raise_errors=False)
        assert "another handler" in handles[0].info().error
        assert "ciphertext was changed" in handles[1].info().error


def test_ciphertext_of_version_1_1_opens_only_where_it_is_annotated(app):
    @app.task
    def record(patient: Patient) -> bool:
        return patient.name == SECRET

    @app.task
    def echo(value: Any) -> Any:
        return value

    ciphertext = {"$encrypted": Fernet(KEY).encrypt(msgspec.json.encode(SECRET)).decode()}
    with Sandbox(app):
        assert app.ref(record.name).enqueue({"number": 1, "name": ciphertext}).result()
        assert echo.enqueue(ciphertext).result() == ciphertext


@pytest.mark.parametrize("wrap", [lambda value: value, lambda value: [value], lambda value: {"ward": (value,)}])
@pytest.mark.parametrize("value", [Patient(1, SECRET), Pair(1, SECRET), Form(number=1, name=SECRET)], ids=repr)
@pytest.mark.parametrize("keys", [[], [KEY]], ids=["without keys", "with a key"])
def test_a_message_is_encrypted_at_any_depth_and_compared_by_its_plaintext(keys, value, wrap):
    with App("memory://", encryption_keys=keys) as app:
        handle = app.task(name="wait")(lambda: None).enqueue()
        with nullcontext() if keys else pytest.raises(EncryptionError):
            handle.send("visitor", wrap(value))
            handle.send("visitor", wrap(value))
            handle.send("patient", Patient(1, SECRET))
            with pytest.raises(MessageConflict):
                handle.send("patient", Patient(1, "other"))
        assert SECRET not in repr(app.store.load_checkpoints([handle.id]))


def test_keys_are_checked_without_being_shown(monkeypatch):
    with pytest.raises(EncryptionError, match="no encryption key"):
        clinic("memory://")[1].enqueue(SECRET)
    monkeypatch.setenv("TASKMQ_ENCRYPTION_KEYS", f"{KEY}, {OTHER_KEY}")
    assert App("memory://").config.encryption_keys == (KEY, OTHER_KEY)
    for keys in ([KEY, KEY[1:]], KEY):
        with pytest.raises(ConfigError, match=r"key 2 is not 32 bytes|must be a list") as raised:
            App("memory://", encryption_keys=keys)
        assert KEY[1:] not in str(raised.value)


def test_a_handler_whose_result_cannot_be_encrypted_is_not_called():
    app, calls = App("memory://"), []

    @app.task
    def look_up() -> Secret:
        calls.append(1)
        return SECRET

    with pytest.raises(TaskFailed, match="no encryption key"):
        look_up.apply()
    assert calls == []


def test_an_encrypted_value_is_content_of_a_key_and_changes_a_schedule(app):
    @app.task
    def record(number: int, text: Secret) -> None: ...

    record.using(key="once").enqueue(1, SECRET)
    assert record.using(key="once", tags=["again"]).enqueue(1, SECRET).duplicate
    for arguments in ((2, SECRET), (1, "other")):
        with pytest.raises(IdempotencyConflict):
            record.using(key="once").enqueue(*arguments)
    app.start(record.step(1, SECRET), key="workflow")
    assert app.start(record.step(1, SECRET), key="workflow").duplicate
    with pytest.raises(IdempotencyConflict):
        app.start(record.step(1, "other"), key="workflow")

    for text, version in ((SECRET, 1), (SECRET, 1), ("other", 2)):
        assert app.schedule("nightly", record.message(1, text), every="1d").info().version.number == version


def test_errors_and_computed_options_do_not_reveal_plaintext(app, caplog):
    @app.task
    def diagnose(diagnosis: Annotated[Diagnosis, Encrypted]) -> None: ...

    @app.task(key=lambda text: f"mail:{text}")
    def keyed(text: Secret) -> None: ...

    @app.task(partition=lambda text: {}[text])
    def routed(text: Secret) -> None: ...

    @app.task(partition=lambda text: str(len(text)))
    def echo(text: Secret) -> Secret:
        return text

    @app.task
    def join(strings: Annotated[list[str], Encrypted]) -> None: ...

    @app.task
    def plain(diagnosis: Diagnosis) -> None: ...

    for call in (
        lambda: diagnose.enqueue(SECRET),
        lambda: keyed.enqueue(SECRET),
        lambda: routed.enqueue(SECRET),
        lambda: join.step([echo.step("x"), SECRET]),
        lambda: app.start([echo.step("x"), Patient(1, SECRET)]),
    ):
        with pytest.raises(InvalidArgument, match="encrypted") as raised:
            call()
        assert SECRET not in f"{raised.value} {raised.value.__context__}"

    with Sandbox(app) as sandbox:
        handle = app.start(plain.step(echo.step(SECRET)))
        sandbox.run(raise_errors=False)
        assert "details are hidden" in handle.info().error
        assert SECRET not in repr(list(app.tasks())) + caplog.text


def test_a_handler_with_an_encrypted_result_cannot_return_a_plain_step(app):
    @app.task
    def secret() -> Secret:
        return SECRET

    @app.task
    def plain() -> str:
        return "public"

    @app.task
    def single() -> Secret:
        return plain.step()

    @app.task
    def group() -> list[Secret]:
        return [secret.step(), plain.step()]

    @app.task
    def pair() -> tuple[Secret, str]:
        return secret.step(), plain.step()

    with Sandbox(app) as sandbox:
        rejected, accepted = [single.enqueue(), group.enqueue()], pair.enqueue()
        sandbox.run(raise_errors=False)
        assert all("plain would be stored as plaintext" in handle.info().error for handle in rejected)
        assert accepted.result() == (SECRET, "public")


def test_a_type_that_the_sender_cannot_know_is_rejected(app):
    @app.task
    def wait() -> None:
        current().receive("name", type=Secret)

    with pytest.raises(InvalidArgument, match="use a dataclass or model"):
        wait.apply()


@pytest.mark.parametrize("text", ["customer", "provider", "customer-7"])
def test_a_secret_that_matches_an_option_by_coincidence_is_accepted(app, text):
    @app.task(
        partition=lambda customer, **_: f"customer-{customer}",
        limit=lambda text, **_: Limit("provider", budget="100/m", cost=len(text)),
    )
    def echo(customer: int, text: Secret) -> Secret:
        return text

    with Sandbox(app):
        assert echo.enqueue(7, text).result() == text
        assert app.start(echo.step(7, text=text)).result() == text


@pytest.mark.parametrize("value", [SECRET, 12345671, 1234.5678, Diagnosis.COLD, UUID(int=1)], ids=str)
def test_an_option_that_depends_on_a_secret_is_rejected_for_every_type(app, value):
    def record(secret): ...

    record.__annotations__ = {"secret": Annotated[type(value), Encrypted]}
    task = app.task(key=lambda secret: str(getattr(secret, "value", secret)))(record)
    with pytest.raises(InvalidArgument, match="as plaintext") as raised:
        task.enqueue(value)
    assert raised.value.__context__ is None


@pytest.mark.parametrize("keys", [[], [KEY]], ids=["without keys", "with a key"])
@pytest.mark.parametrize("text", ["yes", "QUJD" * 30, "gAAAAA" + "B" * 94, "taskmq2." + "0" * 100])
def test_plain_data_with_the_name_of_the_marker_stays_data(keys, text):
    app = App("memory://", encryption_keys=keys)

    @app.task
    def echo(body: dict) -> dict:
        return body

    with Sandbox(app):
        assert echo.using(key="once").enqueue({"$encrypted": text}).result() == {"$encrypted": text}
        with pytest.raises(IdempotencyConflict):
            echo.using(key="once").enqueue({"$encrypted": text + "no"})


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Constant, Constant(SECRET)),
        (Awaitable[Secret], SECRET),
        (Coroutine[Any, Any, list[Secret]], [SECRET]),
        (list[Secret], SECRET),
        (Patient | None, SECRET),
    ],
    ids=str,
)
def test_a_result_is_encrypted_behind_a_wrapper_and_with_the_wrong_shape(app, annotation, value):
    async def fetch():
        return value

    def look_up():
        return fetch()

    look_up.__annotations__ = {"return": annotation}
    task = app.task(look_up)
    with Sandbox(app):
        handle = task.enqueue()
        assert SECRET not in repr(handle.info())
        if annotation in (list[Secret], Patient | None):
            with pytest.raises(InvalidArgument, match="does not match its return type: the details are hidden"):
                handle.result()
            assert handle.status().result == value
        else:
            assert handle.result() == value


def test_an_invalid_batch_result_is_not_quoted(app, caplog):
    @app.batch(size=2, wait=0)
    def echo_all(strings: list[Secret]) -> list[Secret]:
        return strings[0]

    with Sandbox(app) as sandbox:
        handle = echo_all.enqueue(SECRET)
        sandbox.run(raise_errors=False)
        assert "returned a value of type str" in handle.info().error
        assert SECRET not in repr(handle.info()) + caplog.text
