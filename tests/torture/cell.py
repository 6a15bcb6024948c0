"""One torture run: a store, its faults and the verdict."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from tests.torture.checker import Verdict, judge
from tests.torture.faults import FAULTS
from tests.torture.history import read
from tests.torture.rig import DidNotHappen, Rig
from tests.torture.stores import LEASE, PLACES


def torment(store: str, faults: Sequence[str], folder: Path, workloads: Sequence[str] = ()) -> Verdict:
    """Let producers and workers work on this store while these faults happen in turn, and judge their history."""
    with PLACES[store](folder, faults) as place:
        rig = Rig(folder, place, LEASE, workloads)
        try:
            rig.start()
            for fault in faults:
                FAULTS[fault](rig)
                rig.makes_progress()
            rig.finish()
        except DidNotHappen as error:
            return Verdict(idle=str(error))
        finally:
            rig.end()
    return judge(read(folder), LEASE, len(faults))
