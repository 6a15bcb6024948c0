"""The conformance scenarios that Redis Cluster does not support, with the reasons."""

from collections.abc import Mapping

LIMITATIONS: Mapping[str, str] = {
    "crowd_keeps_turns_between_queues": "global_priority: concurrent claimers may choose the same queue",
    **dict.fromkeys(
        (
            "limit_counts_over_all_queues",
            "key_rate_counts_over_all_queues",
            "limit_of_a_task_replayed_into_another_queue_holds",
            "crowd_keeps_limits",
            "parked_tasks_of_several_queues_share_a_free_slot",
            "slot_missed_in_one_queue_goes_to_another_queue",
            "budget_is_not_held_by_a_paused_queue",
            "key_is_shared_by_queues_with_separate_workers",
            "key_goes_to_the_most_urgent_queue",
            "key_leaves_room_for_all_handlers_of_another_queue",
            "key_saves_slots_for_an_urgent_task_in_another_queue",
            "key_waits_once_for_a_queue_without_workers",
        ),
        "cross_queue_limits: a limit's key counts in each queue by itself",
    ),
    **dict.fromkeys(
        ("enqueue_of_a_batch_is_atomic_over_queues", "enqueue_refuses_a_batch_for_one_full_queue_of_several"),
        "batches: all or none within a queue; the error says what was stored for the others",
    ),
    "step_is_ready_with_the_settle": "workflows: a step is opened after the exchange that ended the last before it",
    "start_that_is_refused_stores_nothing": "batches: all or none within a queue",
    "enqueue_numbers_tasks_in_order_of_acceptance": "seq: each queue has its own",
    "enqueue_takes_braces_in_a_name": "names: a brace decides where a key lives, so it is refused with ConfigError",
}
