"""Named leases, which have one owner at a time until they are released or expire (base.py)."""

from tests.stores.scenarios.kit import SECOND, Kit, needs

TTL = 10 * SECOND


def lock_has_one_owner(kit: Kit) -> None:
    """A named lease cannot be acquired while another owner holds it (base.py)."""
    assert kit.store.lock("leader", "one", TTL)
    assert not kit.store.lock("leader", "two", TTL)


def lock_ends_by_the_store_clock(kit: Kit) -> None:
    """A lease that is not renewed becomes free when it expires, and not before (base.py, §9)."""
    kit.store.lock("leader", "one", TTL)
    kit.advance(9)
    assert not kit.store.lock("leader", "two", TTL)
    kit.advance(1)
    assert kit.store.lock("leader", "two", TTL)
    assert not kit.store.lock("leader", "one", TTL)


def lock_is_renewed_by_its_owner(kit: Kit) -> None:
    """The owner renews a lease by acquiring it again (base.py)."""
    for _ in range(3):
        assert kit.store.lock("leader", "one", TTL)
        kit.advance(8)
    assert not kit.store.lock("leader", "two", TTL)


def lock_names_are_independent(kit: Kit) -> None:
    """Leases with different names are independent (base.py)."""
    assert kit.store.lock("leader", "one", TTL)
    assert kit.store.lock("scheduler", "two", TTL)


def unlock_gives_it_back(kit: Kit) -> None:
    """A released lease is free immediately (base.py)."""
    kit.store.lock("leader", "one", TTL)
    kit.store.unlock("leader", "one")
    assert kit.store.lock("leader", "two", TTL)


def unlock_by_another_changes_nothing(kit: Kit) -> None:
    """Only the owner can release a lease, and releasing a free lease does nothing (base.py)."""
    kit.store.lock("leader", "one", TTL)
    kit.store.unlock("leader", "two")
    kit.store.unlock("missing", "two")
    assert not kit.store.lock("leader", "two", TTL)


def unlock_by_a_former_owner_changes_nothing(kit: Kit) -> None:
    """An owner whose lease has expired cannot release the next owner's lease (base.py)."""
    kit.store.lock("leader", "one", TTL)
    kit.advance(10)
    kit.store.lock("leader", "two", TTL)
    kit.store.unlock("leader", "one")
    assert not kit.store.lock("leader", "one", TTL)


@needs("shared")
def lock_is_shared(kit: Kit) -> None:
    """A named lease holds across processes (base.py)."""
    other = kit.open()
    assert kit.store.lock("leader", "one", TTL)
    assert not other.lock("leader", "two", TTL)
    kit.store.unlock("leader", "one")
    assert other.lock("leader", "two", TTL)
