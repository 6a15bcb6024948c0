"""The conformance scenarios, or families of scenarios, that a server does not support, with the reasons."""

from collections.abc import Mapping

_IDS = "a server breaks ties between queues by id, so the older queue goes first regardless of its name"
_TURN = "a claim returns at most 100 tasks, one turn in the server's claim pool"
_PERIOD = "a server's rate periods are at least one second"
_RECORDS = "a server keeps records until their retention ends, even those of a deleted queue"
_SAMPLES = "a server does not store samples for clients"
_LOCKS = "a server does its own maintenance, so clients get no named leases"
_INITIAL_SETTINGS = "a queue on a server keeps its initial settings until they are changed on the server or overwritten"
_LINKS = "a server reacts to the end of a parent or child itself, so clients do not see its pending endings"
_STEPS = "on a server, workflows are started with POST /v1/workflows"
_TICKS = "on a server, schedules are created with POST /v1/schedules"
_BUDGETS = "a server has no budgets, and no operations that pause a limit key or change a partition"

LIMITATIONS: Mapping[str, str] = {
    "replacing": "a server cannot replace or cancel a task by its key",
    "claim_of_nothing_brings_nothing": _IDS,
    "claim_alternates_between_equal_queues": _IDS,
    "claim_breaks_ties_by_the_bytes_of_names": _IDS,
    "claim_breaks_equal_tags_by_the_bytes_of_codes": "a server changes the order only of an empty queue",
    "lost_crowd_blames_one_each": _TURN,
    "enqueue_takes_a_full_batch_in_order": _TURN,
    "enqueue_from_many_threads_loses_nothing": _TURN,
    "claim_loses_nothing_when_many_fall_due_at_once": _TURN,
    "stats_measure_no_age_of_what_cannot_start": "a server's ages include the tasks behind a running task of an order",
    "idle_customer_can_be_configured": _BUDGETS,
    "rate_is_shown": _PERIOD,
    "enqueue_frees_the_key_of_a_purged_task": _RECORDS,
    "purge_deletes_ended_tasks_only": _RECORDS,
    "purge_of_a_held_head_frees_its_partition": _RECORDS,
    "stats_forget_the_dead_that_are_gone": _RECORDS,
    "watch_returns_at_once_for_what_has_ended": _RECORDS,
    "places_know_nothing_of_each_other": _RECORDS,
    "delete_queue_forgets_its_numbers": _RECORDS,
    "delete_queue_waits_for_its_tasks": _RECORDS,
    "checkpoints_are_purged_with_their_task": _RECORDS,
    "checkpoints_can_precede_a_moved_task": "tasks are moved to a server's database, not through its API",
    "failed_retention_resumes_after_the_hooks": 'a server cannot call the hook "aborted"',
    "samples_replace_one_another": _SAMPLES,
    "locks": _LOCKS,
    "lock_is_taken_by_one_of_many": _LOCKS,
    "flush_deletes_everything": _LOCKS,
    "places_are_apart": _LOCKS,
    "configure_follows_the_app_but_for_operators": _INITIAL_SETTINGS,
    "links_are_recorded_for_every_ending_of_a_child": _LINKS,
    "links_are_recorded_for_a_child_with_default_options": _LINKS,
    "links_are_recorded_for_cancelled_parents_and_stopped_workflows": _LINKS,
    "links_of_a_retried_task_outlast_those_of_its_earlier_ending": _LINKS,
    "declared_hook_keeps_the_aborted_tasks_of_its_queue": "a server cannot call the hook aborted",
    "links_keep_the_record_of_a_reported_task": _LINKS,
    "links_do_not_prolong_an_idempotency_key": _LINKS,
    "links_post_the_outcomes_of_many_children_together": _LINKS,
    "workflows": _STEPS,
    "steps": _STEPS,
    "schedules": _TICKS,
    "budgets": _BUDGETS,
    "plans": _BUDGETS,
    "key_rate_with_a_lower_count_gets_its_turn": _BUDGETS,
    "limit_control": _BUDGETS,
    "operator_s_partition_rate_applies_until_it_is_reset": _BUDGETS,
    "customer_s_max_running_and_pause_cover_its_orders": _BUDGETS,
    "customer_whose_orders_are_all_stopped_can_be_configured": _BUDGETS,
    "customer_s_order_continues_after_its_head_is_removed": "a claim without handlers does not reach a server's store",
}
