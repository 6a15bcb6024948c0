"""The conformance families and scenarios that RabbitMQ does not support, with the reasons.

``tests/stores/amqp`` covers those with the reason ``CLOCK`` in real time.

Each table maps a reason to the names that it covers, separated by whitespace. The tables are inverted at the end of
this module into the limitations of the two stores, which the conformance suite omits.
"""

from collections.abc import Mapping

from taskmq._stores.amqp.unsupported import STATE, SUPPORTING_STORES

CLOCK = "the broker's clock cannot be faked; tests/stores/amqp checks this in real time"
NO_RECORDS = "a broker cannot list waiting tasks or look them up by id, and keeps no record of finished tasks"
WAITING = "a broker cannot list waiting tasks or look them up by id"
NO_GLOBAL_RULES = "a broker cannot enforce aging, limits, rates or partition fairness across workers"
NO_RUNS = "an ordered partition is claimed one task at a time, in publish order"
REQUEUE_ORDER = (
    "retried and deferred tasks go to the end of the queue; tasks that are handed back keep the order of return"
)
LEASE = "a lease lasts exactly as long as its connection"
KEYS = "a broker stores no idempotency keys"

_FAMILIES = {
    CLOCK: "delays retries leases poison expiry",
    NO_RECORDS: "results progress cancel inspect listings stats watch missed dead_letters control "
    "backlogs transfer narrow_reads",
    NO_GLOBAL_RULES: "gates queued rates limits key_rates key_turns parking partition_limits capabilities turns "
    "fairness crowds customers mixed_tasks shares partition_rates "
    "budgets plans limit_control limit_rules customer_settings handler_pauses",
    NO_RUNS: "runs batches",
    f"a broker cannot replace a waiting task; {SUPPORTING_STORES}": "debounce replacing",
    f"one retention applies to all outcomes; {SUPPORTING_STORES}": "failed_retention",
    "a dead task never holds its partition": "hold",
    f"a step cannot wait for others on a broker; {SUPPORTING_STORES}": "workflows steps",
    f"a broker cannot keep values with a task; {SUPPORTING_STORES}": "checkpoints endings",
    f"ticks are decided in a database: {STATE}": "schedules",
    "a broker cannot join a database transaction": "transactions",
    KEYS: "idempotency",
}
_SCENARIOS = {
    CLOCK: """
        defer_blocks_an_ordered_partition_in_place defer_runs_again_after_the_delay
        retry_blocks_an_ordered_partition_in_place wait_returns_at_once_for_what_fell_due
    """,
    NO_RECORDS: """
        ack_ends_a_task_successfully ack_remembers_who_did_it claims_leave_out_what_they_name
        die_lets_an_ordered_partition_continue die_moves_a_task_to_the_dead_letters
        extend_tells_when_a_task_was_started hand_back_makes_a_task_available_at_once
        left_tasks_are_of_another_version left_tasks_can_be_cancelled left_tasks_go_back_to_their_place
        processes_killed_lose_nothing processes_share_out_the_tasks enqueue_keeps_any_text enqueue_makes_a_task_queued
        enqueue_numbers_tasks_in_order_of_acceptance enqueue_resolves_times_by_the_store_clock
        enqueue_shows_what_was_given claim_compares_codes_as_bytes
        claim_never_starts_an_ended_task claim_shows_a_claimed_task_as_running settle_accepts_each_delivery_once
        settle_answers_each_item settle_counts_started_attempts_only settle_from_two_threads_is_accepted_once
        settle_may_be_repeated_without_harm settle_takes_the_first_of_two_outcomes_in_one_call
        settle_takes_whatever_an_exception_says settle_tells_when_a_task_was_started
    """,
    NO_GLOBAL_RULES: """
        ack_of_the_last_task_leaves_no_partition aging_gives_a_batch_as_it_gives_singles
        aging_hand_back_keeps_the_place aging_knows_no_bound_but_the_steps aging_lets_the_old_go_before_the_urgent
        aging_passes_over_what_is_not_due aging_prefers_the_urgent_before_a_step_has_passed
        aging_retry_in_an_ordered_partition_keeps_its_key aging_retry_stands_by_its_new_time
        aging_retry_that_blocks_its_partition_stands_by_its_new_time aging_says_so_on_the_delivery
        aging_shows_the_dispatch_time aging_step_is_a_setting aging_takes_the_earlier_accepted_of_equal_times
        aging_takes_the_earlier_available_at_equal_dispatch aging_takes_the_earlier_available_of_one_priority
        changes_of_two_settings_at_once_both_stand claims_without_keys_leave_out_too close_loses_nothing
        defer_can_block_a_parallel_partition left_tasks_free_their_slot
        left_tasks_of_parallel_partitions_wait_in_their_place places_know_nothing_of_each_other
        places_refuse_deliveries_of_each_other processes_killed_free_their_slots processes_share_limits
        enqueue_of_a_delayed_task_makes_no_partition claim_gives_a_batch_as_it_gives_singles
        claim_keeps_ordered_and_parallel_of_one_name_apart claim_keeps_priority_then_enqueue_order_in_a_partition
        claim_takes_any_number_of_a_parallel_partition retry_alone_blocks_no_parallel_partition
        retry_can_block_a_parallel_partition retry_of_an_ordered_partition_lets_the_others_go_on
        wait_ignores_what_cannot_be_claimed wait_ignores_what_the_claims_leave_out
    """,
    NO_RUNS: """
        claims_do_not_see_a_partition_whose_head_they_leave_out left_heads_wait_in_their_place
        enqueue_overtakes_a_ready_head_by_priority retry_of_an_ordered_partition_yields_to_more_urgent_tasks
    """,
    REQUEUE_ORDER: "defer_keeps_the_place hand_back_keeps_the_order retry_keeps_priority_and_place",
    LEASE: """
        close_ends_every_verb close_keeps_leases_and_epochs lock_ends_by_the_store_clock
        lost_head_of_an_ordered_partition_comes_first_again lost_tasks_keep_their_place
        maintain_from_many_threads_counts_each_loss_once only_who_holds_a_task_can_leave_it
        processes_share_ordered_partitions settle_and_claim_answers_stale_deliveries
        unlock_by_a_former_owner_changes_nothing wait_returns_at_once_for_ended_leases
    """,
    KEYS: """
        left_tasks_keep_their_key places_are_apart processes_share_keys
        enqueue_of_conflicting_keys_accepts_one enqueue_of_one_key_makes_one_task
        enqueue_takes_the_longest_codes_and_keys
    """,
    "ordered partitions do not support delayed tasks": "enqueue_of_a_delayed_task_blocks_no_partition",
}

_STATEFUL_SUPPORTED = """
    results progress schedules idempotency watch dead_letters ack_ends_a_task_successfully
    die_moves_a_task_to_the_dead_letters extend_tells_when_a_task_was_started settle_accepts_each_delivery_once
    die_lets_an_ordered_partition_continue left_tasks_keep_their_key places_are_apart processes_share_keys
    processes_share_out_the_tasks enqueue_of_conflicting_keys_accepts_one enqueue_of_one_key_makes_one_task
    settle_from_two_threads_is_accepted_once
"""
"""Families and scenarios that a state database enables, except for those in ``_STATEFUL_EXCEPTIONS``."""
_STATEFUL_EXCEPTIONS = {
    CLOCK: "enqueue_keeps_a_key_taken_while_its_task_lives enqueue_of_a_duplicate_changes_nothing",
    WAITING: """
        failures_are_kept_for_a_week progress_begins_anew_with_the_next_claim progress_is_told_apart_in_one_call
        progress_of_the_last_execution_stays_on_record progress_starts_nothing enqueue_keeps_the_tick_of_a_task
        enqueue_frees_the_key_of_a_task_that_expired_unstarted
        enqueue_frees_the_key_of_a_task_that_was_cancelled_unstarted
        enqueue_keeps_the_key_ttl_of_a_task_that_was_cancelled_by_its_id kept_key_is_not_freed_afterwards
        expire_uses_no_attempt_and_lets_the_order_continue
        enqueue_keeps_the_keys_of_tasks_that_did_not_succeed retention_counts_from_the_end schedule_runs_by_hand
        checkup_changes_nothing now_is_the_store_s_clock watch_is_ended_by_a_cancel watch_is_ended_by_a_flush
        watch_is_ended_by_a_skip watch_is_ended_by_housekeeping watch_returns_at_once_for_what_has_ended
        purge_deletes_ended_tasks_only replay_gives_a_poisoned_task_a_new_budget replay_keeps_the_partition
        replay_queues_a_dead_letter_again replay_refuses_what_is_not_dead
    """,
    NO_GLOBAL_RULES: """
        enqueue_compares_everything_that_matters enqueue_compares_what_a_partition_and_a_limit_are_given
        replay_moves_to_another_queue schedule_refused_by_a_full_queue_enqueues_nothing tick_waits_for_room
    """,
    LEASE: "progress_is_taken_from_the_holder_only watch_is_ended_by_a_lost_lease",
    REQUEUE_ORDER: "replay_gives_a_new_budget",
    "a replay does not reclaim a key that was released": "replay_takes_its_key_again",
    "duplicates are detected only by key": """
        enqueue_of_one_message_twice_in_a_batch_is_one_task enqueue_sent_again_after_the_end_is_not_run_again
        enqueue_sent_again_is_stored_once
    """,
}


def _limitations(*parts: Mapping[str, str]) -> dict[str, str]:
    return {name: why for part in parts for why, names in part.items() for name in names.split()}


BROKER_ONLY = _limitations(_FAMILIES, _SCENARIOS)
"""The limitations without a state database."""
WITH_STATE_DB = {
    name: why for name, why in BROKER_ONLY.items() if name not in _STATEFUL_SUPPORTED.split()
} | _limitations(_STATEFUL_EXCEPTIONS)
"""The limitations with a state database."""
