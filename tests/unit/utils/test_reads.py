"""Reads that share their round trips."""

from taskmq._utils.reads import run_reads, together


def add_replies(*rounds):
    total = 0
    for requests in rounds:
        total += sum((yield requests))
    return total


def test_reads_share_rounds_and_get_their_own_replies():
    rounds = []

    def send(requests):
        rounds.append(requests)
        return [10 * request for request in requests]

    nested = together([add_replies([5]), add_replies([], [6, 7])])
    assert run_reads([add_replies([1, 2], [3], [4]), add_replies(), nested], send) == [100, 0, [50, 130]]
    assert rounds == [[1, 2, 5], [3, 6, 7], [4]]
