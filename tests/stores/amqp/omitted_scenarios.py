"""The fake-clock conformance scenarios that have no real-time test, with the reasons.

Every other such scenario has a test of the same name here (see ``test_real_time_coverage.py``).
"""

BY_ITSELF = "the broker lets go what is due, and takes back what was lost, without housekeeping"
SHOWN = "it asks what a waiting task looks like, and a broker shows none"
FORGOTTEN = "a death takes no attempt and leaves no trace in the history: ten deaths make a task dead"
LAST = "what was due later goes to the end of its line"
PUSHED = "the broker delivers a task when it is due, so no worker waits for the due time"
RUNS = "there are no runs"
TURNS = "a broker has no turns"

NOT_ASKED = {
    "maintain_promotes_what_is_due": BY_ITSELF,
    "maintain_takes_lost_tasks_back": BY_ITSELF,
    "maintain_tells_of_more_that_expired": BY_ITSELF,
    "claim_does_not_depend_on_when_a_promoter_ran": BY_ITSELF,
    "claim_promotes_without_maintenance": BY_ITSELF,
    "expires_is_noticed_by_maintenance": "an expired task ends when a worker would run it",
    "retry_in_an_ordered_partition_shows_the_same_states": SHOWN,
    "retry_keeps_its_partition_alive": SHOWN,
    "claim_puts_a_due_task_where_its_seq_says": LAST,
    "claim_tells_when_a_lease_ends": PUSHED,
    "claim_tells_when_the_next_task_falls_due": PUSHED,
    "wait_returns_at_once_for_what_fell_due": PUSHED,
    "lost_attempt_is_in_the_history": FORGOTTEN,
    "lost_batch_blames_its_first": FORGOTTEN,
    "lost_batch_blames_the_first_that_was_not_settled": FORGOTTEN,
    "lost_batch_blames_what_heartbeats_named": FORGOTTEN,
    "lost_batches_blame_one_each": FORGOTTEN,
    "lost_crowd_blames_one_each": FORGOTTEN,
    "lost_rest_of_a_living_batch_is_not_blamed": FORGOTTEN,
    "lost_runs_blame_beside_their_batch": FORGOTTEN,
    "lost_runs_blame_one_each": FORGOTTEN,
    "lost_leases_and_retries_share_the_budget": FORGOTTEN,
    "lost_leases_consume_the_retry_budget": FORGOTTEN,
    "hundred_expiries_of_any_kind_are_poison": FORGOTTEN,
    "ten_expiries_within_a_budget_of_ten_are_the_budget": FORGOTTEN,
    "rest_of_a_run_is_never_poison": RUNS,
    "expires_takes_no_turn": TURNS,
    "expires_takes_no_turn_of_a_partition": TURNS,
}
