"""The poll that detects a caller's commit also notifies the workers, and no queue is left out."""

from taskmq._stores.sql.postgresql.commit_watcher import CommitWatcher


def run_polls(queues_added_during_poll):
    """Return the signals for a transaction that has enqueued to one queue, and has committed by the first poll."""
    signals = []

    def poll(queues_by_id):
        watcher.watch("7", queues_added_during_poll)
        return dict.fromkeys(queues_by_id, "committed")

    watcher = CommitWatcher(poll, lambda queues, notified: signals.append((sorted(queues), notified)))
    watcher.watch("7", ["mail"])
    watcher.flush()
    return signals


def test_queues_of_the_poll_are_not_notified_again():
    assert run_polls(["mail"]) == [(["mail"], True)]


def test_queue_that_is_added_during_the_poll_is_notified():
    assert run_polls(["reports"]) == [(["mail", "reports"], False)]
