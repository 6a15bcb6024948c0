"""One torture run: a store, its faults and the verdict."""

from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from tests.system.torture.checker import Verdict, judge
from tests.system.torture.faults import FAULTS
from tests.system.torture.history import read
from tests.system.torture.incidents import INCIDENTS, Deployment
from tests.system.torture.rig import DidNotHappen, Rig
from tests.system.torture.stores import LEASE, PLACES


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


def stage_incident(store: str, incident: str, folder: Path, lease: float = LEASE, outage: float = 60.0) -> Verdict:
    """Let one incident happen to workers on this store, and return what went wrong."""
    with PLACES[store](folder, [incident]) as place, closing(Deployment(place, folder, lease, outage)) as deployment:
        try:
            return INCIDENTS[incident](deployment)
        except DidNotHappen as error:
            return Verdict(idle=str(error))
