"""Convert the steps of a workflow to tasks, and store them.

``Plan`` numbers the calls that a value needs, each after its dependencies, and converts them to messages. The steps
of an ordered partition are stored in the sequence of their numbers, and no step starts before its dependents exist.

Terms. The *root* is the extra task, with step number 0, that finishes with the workflow. A *piece* is the part of a
workflow that one store call writes. *Gaps* are defined in builder.py, and *edges* and *stages* in _rules/workflow.py.
"""

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from hashlib import blake2b
from typing import Any

import msgspec

from taskmq._handlers.hooks import Hooks
from taskmq._handlers.inheritance import Heritage, inherit, reject_lost_customer
from taskmq._handlers.propagation import Carrier, carried, with_headers
from taskmq._handlers.secret_parts import reject_plaintext_step, reject_secrets_with_steps
from taskmq._jobs.endings.retries import retry_for_workflow
from taskmq._jobs.endings.workflow_recovery import withdraw
from taskmq._jobs.workflows.blockers import WorkflowView, awaits_turn, last_released_steps
from taskmq._jobs.workflows.builder import (
    ROOT_ONLY_OPTIONS,
    Call,
    Gap,
    cut_steps,
    gaps_in,
    has_empty_group,
    optional_calls_of,
    optional_positions,
    places_of,
    ranges_of,
)
from taskmq._jobs.workflows.runtime import ROOT, STALLED_AFTER, START, tasks_of, workflows_in
from taskmq._model.durations import Moment
from taskmq._model.envelope import Envelope, Returned, with_fingerprints, with_inheritance_mark
from taskmq._model.envelope import decode as decode_envelope
from taskmq._model.envelope import encode as encode_envelope
from taskmq._model.ids import is_step, new_workflow, step_id, workflow_of
from taskmq._model.message import Message
from taskmq._model.queue import Limit, Partition
from taskmq._model.validation import short
from taskmq._rules.workflow import Edge, arrange
from taskmq._stores.base import ENQUEUE_BATCH, Receipt, Start, Store
from taskmq._stores.common import idempotency
from taskmq._stores.common.limit_control import require_budgets
from taskmq._stores.common.retention import with_failed_retention
from taskmq._utils.clock import SECOND, monotonic
from taskmq._utils.field_types import has_encrypted_part
from taskmq._utils.paging import pages_of
from taskmq.errors import InvalidArgument, QueueFull, TaskNotFound
from taskmq.options import PublishOptions, check_options
from taskmq.state import UNKNOWN, TaskInfo, TaskState

MAX_STEPS = 1_000_000
MAX_FOLLOWERS = 1000
ROOT_ATTEMPTS = 10
"""The retry budget of a root. It runs no user code, so only worker crashes consume attempts."""
_ROOT_OPTIONS = frozenset(
    ("queue", "priority", "partition", "deadline", "headers", "tags", "failed_retention", *ROOT_ONLY_OPTIONS)
)
NO_HEADERS: Mapping[str, str] = frozendict()


class Plan:
    """A workflow that is not stored yet: the numbered steps that ``value`` and ``also`` depend on.

    ``queue`` is the root's queue if there are no steps, and ``annotation`` the declared type of the value.

    Raises InvalidArgument for a value that has neither steps nor an empty group, for a step that was started before,
    and for too many steps.
    """

    raised_priorities: Mapping[str, int] = frozendict()
    """The default priority of each handler whose default was 0 in 0.1.0. Keys of that release still match."""

    limit_bounds: Mapping[str, Limit] = frozendict()
    """The setting ``App(limits=…)``."""
    customer: Partition | None = None
    """The customer of the running task, for a workflow that is started without the option ``partition``."""
    convert_earlier_rows: Callable[[Iterable[Message], Any], None] | None = None
    """Lets the inbox rows of the given messages' orders go first, in the transaction of the given connection."""

    def __init__(self, value: Any, also: Sequence[object] = (), queue: str = "default", annotation: Any = Any) -> None:
        self.heritage = Heritage()
        self._queue = queue
        gaps: list[Gap] = []
        remainder = cut_steps(value, (), gaps)
        try:
            self._value = msgspec.Raw(msgspec.json.encode(remainder))
        except TypeError as error:
            raise InvalidArgument(
                f"the value of the workflow cannot be stored as JSON: {error}; put steps into lists or dicts"
            ) from None
        reject_secrets_with_steps("the value of the workflow", bytes(self._value), remainder, annotation)
        if annotation is not Any and has_encrypted_part(annotation):
            _reject_plaintext_steps(gaps, annotation)
        self._gaps = gaps
        if not gaps and not has_empty_group(value):
            raise InvalidArgument(f"start takes a step, such as shop.fetch.step(7), not {short(value)}")
        final_calls = [call for gap in gaps for call in gap.calls]
        further_gaps = [gap for other in also for gap in gaps_in("start", other)]
        self._branches = {call for gap in further_gaps if not gap.optional for call in gap.calls}
        self._optional_calls = optional_calls_of([*gaps, *further_gaps])
        self.calls = _with_all_before(final_calls + [call for gap in further_gaps for call in gap.calls])
        if len(self.calls) > MAX_STEPS:
            raise InvalidArgument(f"a workflow can have at most {MAX_STEPS:,} steps, not {len(self.calls):,}")
        for number, call in enumerate(self.calls, 1):
            if call.workflow is not None:
                raise InvalidArgument(f"this step of {call.name} was started before, in {call.workflow}")
            call.number = number

    def start(
        self,
        store: Store,
        options: PublishOptions,
        hooks: Hooks,
        carriers: Sequence[Carrier] = (),
        workflow: str | None = None,
    ) -> tuple[Receipt, str]:
        """Store the workflow with a root that has these options. Return the root's receipt and queue.

        The ``before_enqueue`` hooks and the carriers are called for the root only, and the carriers' headers are added
        to all steps. ``workflow`` is the id to use, if the caller has already handed it out.
        """
        workflow, connection = workflow or new_workflow(), options.get("connection")
        root = with_failed_retention(store, self._root(workflow, options))
        self.follow_inbox(workflow, connection)
        if hooks.before_enqueue:
            hooks.fire("before_enqueue", root)
        with carried(carriers, [root]) as headers:
            return self._store(store, workflow, root, headers, connection), root.queue

    def follow_inbox(self, workflow: str, connection: Any = None) -> None:
        """Keep the steps that can start immediately from passing the inbox rows of their orders."""
        if self.convert_earlier_rows is not None:
            self.convert_earlier_rows(self.first_messages(workflow), connection)

    def first_messages(self, workflow: str) -> Iterator[Message]:
        """Yield the messages of the steps that can start immediately."""
        return (self._message_of(call, workflow, gated=False) for call in self.calls if not call.edges)

    def _message_of(self, call: Call, workflow: str, *, gated: bool) -> Message:
        message = call.message(workflow, gated=gated, triggers=call.triggers)
        heritage = self.heritage._replace(partition=None) if call.removes_customer else self.heritage
        return inherit(message, heritage, sets_priority=call.sets_priority, takes_customer=call.takes_customer)

    def _store(
        self, store: Store, workflow: str, root: Message, headers: Mapping[str, str], connection: Any
    ) -> Receipt:
        workflows_in(store)
        require_budgets(store, self.limits(), self.limit_bounds)
        root_receipt: Receipt | None = None
        began = monotonic()
        pieces: Iterable[Start] = self._own_pieces(workflow, root, headers, is_atomic=connection is not None)
        if connection is not None:  # a rejection must undo all pieces and nothing else in the transaction
            first, *further_pieces = pieces
            pieces = [msgspec.structs.replace(first, more=further_pieces)]
        try:
            for piece in pieces:
                send = partial(_send, store, piece, connection)
                digest_like = partial(self._digest_like, store)
                receipts = idempotency.enqueue(store, piece.messages, send, digest_like, self._with_changed_steps)
                root_receipt = root_receipt or receipts[0]
                if root_receipt.duplicate:
                    self._complete(store, workflow_of(root_receipt.id), headers)
                    break
            else:
                if connection is None:
                    self._release(store, workflow)
        except QueueFull:
            if connection is None:
                stored = workflow if root_receipt is None else workflow_of(root_receipt.id)
                withdraw(store, stored, with_root=root.key_ttl is None)  # such a key would outlive the deleted root
            raise
        assert root_receipt is not None
        if connection is None and (monotonic() - began) * SECOND > STALLED_AFTER:  # maintenance may have given up on it
            self._complete(store, workflow_of(root_receipt.id), headers)
        for call in self.calls:
            call.workflow = workflow_of(root_receipt.id)
        return root_receipt

    def limits(self) -> Iterator[Limit | None]:
        """Yield the limit of each step."""
        return (call.fields.message.get("limit") for call in self.calls)

    def _own_pieces(
        self, workflow: str, root: Message | None, headers: Mapping[str, str], *, is_atomic: bool = False
    ) -> Iterator[Start]:
        """Return the pieces of a workflow that ``start`` stores; ``root`` is None if it is stored already."""
        root_id = step_id(workflow, 0)
        return self.pieces(
            workflow,
            root_id,
            first=root,
            gated=not is_atomic and self._needs_release(),
            is_atomic=is_atomic,
            headers=headers,
        )

    def _needs_release(self) -> bool:
        """Return whether the steps without dependencies must be stored as WAITING, and released at the end.

        Storing them last is cheaper, but would put them behind the other steps of their ordered partitions.
        """
        if len(self.calls) <= ENQUEUE_BATCH:
            return False
        first_orders, later_orders = set[str](), set[str]()
        for call in self.calls:
            if (partition := call.fields.message.get("partition")) is not None and partition.ordered:
                (later_orders if call.edges else first_orders).add(partition.code)
        return not first_orders.isdisjoint(later_orders)

    def _release(self, store: Store, workflow: str) -> None:
        if self._needs_release():
            workflows_in(store).release_first_steps(workflow)

    def _complete(self, store: Store, workflow: str, headers: Mapping[str, str]) -> None:
        """Store what an interrupted start has left out, and retry the root if it has failed for that reason."""
        numbers = [0, *last_released_steps(sum(not call.edges for call in self.calls))]
        root, *steps = (task for _, task in WorkflowView(store, workflow, ()).read(numbers))
        gave_up = root is not None and root.state is TaskState.FAILED and root.reason == START
        waiting = root is not None and root.state is TaskState.WAITING
        if (gave_up or waiting) and any(step is None or awaits_turn(step) for step in steps):
            for piece in self._own_pieces(workflow, None, headers):
                store_piece(store, piece)
            self._release(store, workflow)
        if gave_up:
            retry_for_workflow(store, [step_id(workflow, 0)])

    @property
    def queues(self) -> set[str]:
        """The queues of its steps."""
        return {call.fields.message["queue"] for call in self.calls}

    def returned(self, workflow: str, replays: int = 0) -> Returned:
        """Return the workflow's value, to be filled in when its steps have finished."""
        # The content for a key has no workflow, and no branches, so that the keys of version 1.6 still match.
        branches = ranges_of(sorted(call.number for call in self._branches)) if workflow else []
        places = places_of(self._gaps)
        watched = ranges_of(self._watched_numbers()) if workflow else []
        optional = optional_positions(self._gaps)
        return Returned(workflow, self._value, places, replays, optional, branches=branches, watched=watched)

    def _watched_numbers(self) -> list[int]:
        """Return the steps that ``failed`` or ``ended`` names, unless they are optional or lead to an optional step."""
        watched_calls, optional_calls = set[Call](), set(self._optional_calls)
        for call in reversed(self.calls):
            optional_calls.update(call.optional_calls)
            for when, dependency in call.edges:
                if when != "ok":
                    watched_calls.add(dependency)
                elif call in optional_calls:
                    optional_calls.add(dependency)
        return sorted(call.number for call in watched_calls - optional_calls)

    def pieces(
        self,
        workflow: str,
        root: str,
        *,
        first: Message | None = None,
        gated: bool = False,
        is_atomic: bool = False,
        headers: Mapping[str, str] = NO_HEADERS,
    ) -> Iterator[Start]:
        """Yield the workflow in batches for the store. All stages come before the first step.

        ``root`` is the id of the task that finishes with the workflow, and ``first`` is its message if it is new. With
        ``gated``, all steps are WAITING. ``is_atomic`` means that all pieces are committed together, and
        ``headers`` are added to every message.
        """
        self._reject_lost_customers()
        root_stage, *stages = arrange([_edges(call) for call in self.calls], root)
        for stage in stages:
            if len(stage.opens) > MAX_FOLLOWERS:
                call = self.calls[stage.first - 1]
                raise InvalidArgument(
                    f"{len(stage.opens):,} different steps wait for {call.name}; {MAX_FOLLOWERS:,} are allowed: return "
                    "them from a handler that takes its result"
                )
        root_messages = [] if first is None else [with_headers(first, headers) if headers else first]
        if root != step_id(workflow, 0):  # returned steps keep the headers that they inherit
            headers = {name: value for name, value in headers.items() if name not in self.heritage.headers}
        stages = [root_stage, *reversed(stages)]
        if not is_atomic and len(self.calls) > ENQUEUE_BATCH and len(stages) > ENQUEUE_BATCH:
            for page in pages_of(stages, ENQUEUE_BATCH):
                yield Start(workflow=workflow, messages=root_messages, stages=page)
                root_messages = []
            stages = []
        calls = self.calls
        if len(calls) > ENQUEUE_BATCH and not gated and not is_atomic:  # the first steps start when they are stored
            calls = [*calls[root_stage.size :], *calls[: root_stage.size]]
        # A workflow without steps still has one piece, for its root.
        for piece_calls in pages_of(calls, ENQUEUE_BATCH) if calls else [calls]:
            messages = [self._message_of(call, workflow, gated=gated) for call in piece_calls]
            if headers:
                messages = [with_headers(message, headers) for message in messages]
            yield Start(workflow=workflow, messages=[*root_messages, *messages], stages=stages)
            root_messages, stages = [], []

    def _root(self, workflow: str, options: PublishOptions) -> Message:
        """Validate the options of ``app.start`` and return the root's message. This also sets ``heritage``."""
        root = self._own_root(workflow, options)
        if self.customer is not None and "partition" not in options:
            self.heritage = self.heritage._replace(partition=self.customer)
            body = root.body if root.key is None else with_inheritance_mark(root.body)
            root = msgspec.structs.replace(root, partition=self.customer, body=body)
        self._reject_lost_customers()
        return root

    def _reject_lost_customers(self) -> None:
        for call in self.calls if self.heritage.partition is not None else ():
            if not call.takes_customer:
                reject_lost_customer(call.message("", gated=False), self.heritage.partition)

    def _own_root(self, workflow: str, options: PublishOptions) -> Message:
        """Return the root without an inherited customer, which does not count as content for its key."""
        fields = check_options(options)
        if "replace" in options:
            raise InvalidArgument("start takes no replace: set it on a task that returns the steps")
        for name, value in options.items():
            if name not in _ROOT_OPTIONS and value is not None:
                raise InvalidArgument(f"start takes no {name}: set it on a step, shop.ship.using({name}=…).step(…)")
        if options.get("key_until") == "started":
            raise InvalidArgument('start takes no key_until="started": set it on a task that starts the workflow')
        partition = fields.message.get("partition")
        if partition is not None and partition.ordered:
            raise InvalidArgument(
                f"start takes no ordered partition such as {partition.code!r}: set it on a step, "
                "shop.ship.using(partition=…).step(…)"
            )
        self.heritage = Heritage.of_start(fields)
        calls = self._gaps[0].calls if self._gaps else self.calls
        first = calls[0].fields.message if calls else {"queue": self._queue}
        message = fields.over({"queue": first["queue"], "priority": first.get("priority", 0)}).message

        root = Message(
            id=step_id(workflow, 0),
            handler=ROOT,
            body=encode_envelope(Envelope(returned=self.returned(workflow), **fields.envelope)),
            run_after=Moment(UNKNOWN, relative=False) if calls else None,
            max_attempts=ROOT_ATTEMPTS,
            **message,
        )
        if root.key is None:
            return root
        labels = Heritage(tags=self.heritage.tags, headers=self.heritage.headers)
        keyed_root = self._with_content(root, labels)
        if labels.tags or labels.headers:  # in earlier releases, steps inherited no labels
            keyed_root = msgspec.structs.replace(keyed_root, same=(self._with_content(root, Heritage()).digest(),))
        return self._with_fingerprints(keyed_root, root.key)

    def _with_fingerprints(self, root: Message, key: str) -> Message:
        """Return the root with the keyed hashes of the encrypted arguments of its steps, if there are any."""
        plaintext_hash, keyring = blake2b(), None
        for call in self.calls:
            if plaintext := call.signature.compared_plaintext(call.args, call.kwargs):
                plaintext_hash.update(plaintext)
                keyring = call.signature.keyring
        if keyring is None:
            return root
        fingerprints = keyring.call_fingerprints(key, plaintext_hash.digest())
        return msgspec.structs.replace(root, body=with_fingerprints(root.body, fingerprints))

    def _with_changed_steps(self, root: Message, change: idempotency.Change) -> Message:
        """Return the root with the digests that the workflow would have after this change to each step."""
        return self._with_content(root, Heritage(tags=self.heritage.tags, headers=self.heritage.headers), change)

    def _with_content(self, root: Message, labels: Heritage, change: idempotency.Change | None = None) -> Message:
        """Return the root with the digests of the whole workflow, whose steps inherit these labels.

        ``content`` covers everything. ``bare_content`` leaves out the labels, which a repeated start may change.
        """
        full_hash, unlabelled_hash = blake2b(digest_size=16), blake2b(digest_size=16)
        for part in self._contents(root):
            part = inherit(part if change is None else change(part), labels, sets_priority=True)
            digest = part.digest()
            full_hash.update(digest.encode())
            unlabelled_hash.update((part.bare_digest() if part.may_have_labels else digest).encode())
        return msgspec.structs.replace(root, content=full_hash.hexdigest(), bare_content=unlabelled_hash.hexdigest())

    def _contents(self, root: Message) -> Iterator[Message]:
        """Yield the content that an idempotency key compares: the root and the steps, without the workflow's id."""
        envelope = msgspec.structs.replace(decode_envelope(root.body), returned=self.returned(""), fingerprints=())
        partition = None if root.partition is self.customer else root.partition
        yield msgspec.structs.replace(
            root, body=encode_envelope(envelope), partition=partition, content=None, bare_content=None
        )
        for call in self.calls:
            yield call.message("", gated=False)

    def _digest_like(self, store: Store, root: Message, task: TaskInfo, has_labels: bool) -> str | None:
        """Apply ``idempotency.digest_like`` to this workflow and the workflow that holds its key."""
        if task.returned is None or not is_step(task.id):
            return None
        try:
            steps = tasks_of(store, workflow_of(task.id), range(1, len(self.calls) + 1))
            full_hash = blake2b(digest_size=16)
            for message, stored_task in zip(self._contents(root), itertools.chain([task], steps), strict=True):
                digest = idempotency.digest_like(self._with_old_priority(message, stored_task), stored_task, has_labels)
                full_hash.update(digest.encode())
        except TaskNotFound:
            return None
        return msgspec.structs.replace(root, content=full_hash.hexdigest()).digest()

    def _with_old_priority(self, message: Message, stored: TaskInfo) -> Message:
        """Return the message with priority 0 if an earlier release stored its task with that default."""
        defaults = self.raised_priorities
        levels = defaults.values() if message.handler == ROOT else [defaults.get(message.handler)]
        is_old_default = stored.priority == 0 and message.priority in levels
        return msgspec.structs.replace(message, priority=0) if is_old_default else message


def _send(store: Store, piece: Start, connection: Any, messages: Sequence[Message]) -> list[Receipt]:
    return store_piece(store, msgspec.structs.replace(piece, messages=messages), connection)


def store_piece(store: Store, piece: Start, connection: Any = None) -> list[Receipt]:
    """Store one piece of ``Plan.pieces``, and return the receipts of its messages."""
    if not piece.messages:
        workflows_in(store).add_stages(piece.workflow, piece.stages)
        return []
    return workflows_in(store).start_steps(piece, connection)


def _with_all_before(calls: Sequence[Call]) -> list[Call]:
    """Return these calls and all their dependencies, ordered by depth and then by creation."""
    visited: set[Call] = set()
    unvisited = list(calls)
    while unvisited:
        call = unvisited.pop()
        if call not in visited:
            visited.add(call)
            unvisited += (before for _, before in call.edges)
    return sorted(visited, key=lambda call: (call.depth, call.order))


def _edges(call: Call) -> tuple[Edge, ...]:
    return tuple(sorted((when, before.number) for when, before in call.edges))


def _reject_plaintext_steps(gaps: Sequence[Gap], annotation: Any) -> None:
    for gap in gaps:
        for index, call in enumerate(gap.calls):
            path = (*gap.path, index) if gap.whole else gap.path
            reject_plaintext_step(call.name, call.signature.result_annotation, annotation, path)
