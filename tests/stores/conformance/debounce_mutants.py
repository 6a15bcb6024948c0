"""Mutants of debouncing, of keys that a claim releases, and of the claims for batch handlers."""

from typing import Any

import pytest

from taskmq._model import debounce
from taskmq._model.message import Message
from taskmq._rules import claim
from taskmq._stores.common.debouncing import Collapsed, Holder
from tests.stores.conformance.mutants import mutant, wrap

# ── debounce ──


@mutant("debounce")
def debounce_keeps_the_first_arguments(patch: pytest.MonkeyPatch) -> None:
    def add(original: Any, collapsed: Collapsed, message: Message, holder: Holder | None, now: int) -> None:
        if holder is None or holder.claimed:
            original(collapsed, message, holder, now)

    wrap(patch, Collapsed, "_add", add)


@mutant("debounce")
def debounce_shares_idempotency_keys(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(debounce, "stored_key", lambda handler, key: key)


# ── batches ──


@mutant("batches")
def batches_ignored(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(claim, "take_batches", lambda *_: None)


@mutant("batches")
def batch_exceeds_its_size(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, claim, "take_batches", lambda original, picks, _, *args: original(picks, lambda *_: 99, *args))


@mutant("batches")
def batch_mixes_handlers(patch: pytest.MonkeyPatch) -> None:
    wrap(
        patch,
        claim,
        "take_batches",
        lambda original, picks, size_of, _, maximum: original(picks, size_of, lambda *_: 0, maximum),
    )


@mutant("batches")
def batch_followers_unbounded(patch: pytest.MonkeyPatch) -> None:
    wrap(patch, claim, "take_batches", lambda original, *args: original(*args[:-1], 1_000_000))
