"""The records that pass between operations and engines. ``columns.py`` derives the column lists from them.

An engine builds the rows that it reads from columns in the order declared here. The rows that it writes are structs,
which it may bind as tuples or encode in any other way.

Terms that all SQL modules use:

* A *ready list* holds tasks that may start, sorted by ``(s1, s2, seq)``. Its first task is its *head*, and its id is a
  *lane*: the partition's id, or the negated handler id for unpartitioned tasks. ``seq`` is a task's unique number.
* A *flow* is a partition, and its ``code`` is its name. The code of an ordered partition starts with "!".
* The *serving order* ranks the partitions from which a task may be claimed. Among equal priorities, the smallest
  ``tag`` has the next *turn* (_rules/partition_fairness.py). An *aging* queue (``aging_us`` > 0) uses tags only
  if it has the setting ``share``.
* To *promote* a task is to move it to its ready list when it becomes due. A task whose limit is full is *parked*: it
  waits in a *parked list* until its key has room for it (_rules/key_line.py).
* A *run* is several tasks of an ordered partition that one claim takes. A task's ``epoch`` counts its claims.
* A *plain* task has no partition and no limit. A *simple* queue has no partitions, limits or rate.
"""
