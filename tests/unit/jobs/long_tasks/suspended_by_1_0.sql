PRAGMA user_version=0;
PRAGMA application_id=0;
BEGIN TRANSACTION;
CREATE TABLE taskmq_changes (
    queue_id INTEGER NOT NULL,
    tick INTEGER NOT NULL,  -- increasing number of the last change
    watched INTEGER DEFAULT '0' NOT NULL,  -- record every change, not only creation and deletion
    PRIMARY KEY (queue_id)
);
CREATE TABLE taskmq_checkpoints (
    task_id TEXT NOT NULL,
    name TEXT NOT NULL,  -- kind and name of the value (_rules/checkpoints.py)
    namespace TEXT NOT NULL,
    keep_until INTEGER,  -- for a task that is being moved here: keep the value until then without the task
    data TEXT NOT NULL,
    PRIMARY KEY (task_id, name)
) WITHOUT ROWID, STRICT;
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db73c7229943c949d7dd8892e','cursor:rows','default',NULL,'{"value":1,"position":3}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db73c7229943c949d7dd8892e','message:approval','default',NULL,'{"value":"early"}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db73c7229943c949d7dd8892e','message:expired','default',NULL,'{"timed_out":true}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db73c7229943c949d7dd8892e','receive:expired','default',NULL,'{"position":4,"until":1800000000000000}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db73c7229943c949d7dd8892e','sent','default',NULL,'1,17');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db73c7229943c949d7dd8892e','sleep:pause','default',NULL,'{"position":5,"until":1800086400000000}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db73c7229943c949d7dd8892e','step:charge','default',NULL,'{"value":{"cents":7},"position":1}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db73c7229943c949d7dd8892e','step:other','default',NULL,'{"value":"text","position":2}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db73c7229943c949d7dd8892e','suspended','default',NULL,'1 sleep:pause');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db743739b9fee3a3a2f998bf9','cursor:rows','default',NULL,'{"value":1,"position":3}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db743739b9fee3a3a2f998bf9','message:expired','default',NULL,'{"timed_out":true}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db743739b9fee3a3a2f998bf9','receive:approval','default',NULL,'{"position":5}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db743739b9fee3a3a2f998bf9','receive:expired','default',NULL,'{"position":4,"until":1800000000000000}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db743739b9fee3a3a2f998bf9','step:charge','default',NULL,'{"value":{"cents":7},"position":1}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db743739b9fee3a3a2f998bf9','step:other','default',NULL,'{"value":"text","position":2}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db743739b9fee3a3a2f998bf9','suspended','default',NULL,'1 message:approval');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db74670b194765fc766ece71e','cursor:rows','default',NULL,'{"value":1,"position":3}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db74670b194765fc766ece71e','message:expired','default',NULL,'{"timed_out":true}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db74670b194765fc766ece71e','receive:approval','default',NULL,'{"position":5,"until":1800172800000000}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db74670b194765fc766ece71e','receive:expired','default',NULL,'{"position":4,"until":1800000000000000}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db74670b194765fc766ece71e','step:charge','default',NULL,'{"value":{"cents":7},"position":1}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db74670b194765fc766ece71e','step:other','default',NULL,'{"value":"text","position":2}');
INSERT INTO "taskmq_checkpoints" VALUES('01a2b28db74670b194765fc766ece71e','suspended','default',NULL,'1 message:approval');
CREATE TABLE taskmq_counts (
    handler_id INTEGER NOT NULL,
    kind INTEGER NOT NULL,  -- see constants.py
    priority INTEGER NOT NULL,
    n INTEGER NOT NULL,
    PRIMARY KEY (handler_id, kind, priority)
) WITHOUT ROWID, STRICT;
INSERT INTO "taskmq_counts" VALUES(1,1,0,1);
INSERT INTO "taskmq_counts" VALUES(1,2,0,0);
INSERT INTO "taskmq_counts" VALUES(1,3,0,2);
CREATE TABLE taskmq_flows (
    flow_id INTEGER NOT NULL,  -- seq of the task that created the partition
    queue_id INTEGER NOT NULL,
    code TEXT NOT NULL,  -- partition code; ordered when it starts with !
    weight INTEGER DEFAULT '1' NOT NULL,
    tag INTEGER DEFAULT '0' NOT NULL,  -- virtual tag: the smallest goes next
    h1 INTEGER,  -- sort key of the first ready task
    h2 INTEGER,  -- sort key, second part
    hseq INTEGER,  -- sort key, third part: seq
    hhandler INTEGER,  -- handler_id of the first ready task
    k2 INTEGER,  -- order of turns after h1: tag, or h2 in an aging queue
    k3 INTEGER,  -- order of turns, third part
    elig INTEGER DEFAULT '0' NOT NULL,  -- its head may be claimed now
    n_run INTEGER DEFAULT '0' NOT NULL,  -- number of running tasks
    n_wait INTEGER DEFAULT '0' NOT NULL,  -- number of tasks that await a retry or are parked
    max_running INTEGER,  -- maximum number of running tasks; NULL: no limit
    p1 INTEGER,  -- sort key of the first parked task of an ordered partition: nothing behind it may start
    p2 INTEGER,  -- sort key, second part
    pseq INTEGER,  -- sort key, third part: seq
    blocked_until INTEGER,  -- no task of the partition starts before this time
    blocked_seq INTEGER,  -- seq of the task that blocked it
    held_by TEXT,  -- the dead task that holds the partition
    paused INTEGER DEFAULT '0' NOT NULL,  -- paused by an operator
    PRIMARY KEY (flow_id),
    CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code)
) STRICT;
INSERT INTO "taskmq_flows" VALUES(2,1,'!customer',1,16777217,9,0,2,1,16777217,0,0,0,0,NULL,NULL,NULL,NULL,2115619200000000,2,NULL,0);
CREATE TABLE taskmq_handlers (
    handler_id INTEGER NOT NULL,  -- compact id that tasks refer to
    queue_id INTEGER NOT NULL,
    name TEXT NOT NULL,
    version TEXT NOT NULL,
    keyed INTEGER DEFAULT '0' NOT NULL,  -- for tasks with a concurrency limit; other tasks use a separate row
    PRIMARY KEY (handler_id),
    CONSTRAINT uq_taskmq_handlers_name UNIQUE (queue_id, name, version, keyed)
) STRICT;
INSERT INTO "taskmq_handlers" VALUES(1,1,'order','',0);
CREATE TABLE taskmq_history (
    id TEXT NOT NULL,
    queue_id INTEGER NOT NULL,
    state INTEGER NOT NULL,  -- 4 succeeded, 5 failed, 6 cancelled, 7 expired
    seq INTEGER NOT NULL,
    priority INTEGER NOT NULL,
    aging_us INTEGER NOT NULL,
    available_at INTEGER NOT NULL,
    code TEXT,
    pweight INTEGER,
    pmax INTEGER,
    epoch INTEGER NOT NULL,
    attempts INTEGER NOT NULL,
    max_attempts INTEGER NOT NULL,
    replays INTEGER NOT NULL,
    created_at INTEGER NOT NULL,
    started_at INTEGER,  -- start of the last execution
    worker TEXT,  -- worker that ran the task
    finished_at INTEGER NOT NULL,
    delete_at INTEGER NOT NULL,  -- end of its retention
    retention INTEGER,  -- as in tasks
    handler TEXT NOT NULL,
    handler_id INTEGER NOT NULL,
    version TEXT,
    limit_key TEXT,
    limit_n INTEGER,
    progress TEXT,
    idem_key TEXT,
    digest TEXT,
    key_mode INTEGER DEFAULT '0' NOT NULL,  -- as in tasks
    tags TEXT,
    attempt_log TEXT,
    reason TEXT,  -- why it is dead
    error TEXT,
    traceback TEXT,
    result TEXT,  -- JSON
    body TEXT NOT NULL,
    PRIMARY KEY (id)
) WITHOUT ROWID, STRICT;
CREATE TABLE taskmq_keys (
    queue_id INTEGER NOT NULL,
    idem_key TEXT NOT NULL,
    task_id TEXT NOT NULL,
    digest TEXT NOT NULL,  -- hash of the content
    expires_at INTEGER,  -- end of the key's TTL; NULL: expires with the task's record
    PRIMARY KEY (queue_id, idem_key)
) WITHOUT ROWID, STRICT;
CREATE TABLE taskmq_limits (
    namespace TEXT NOT NULL,
    limit_key TEXT NOT NULL,
    running INTEGER NOT NULL,  -- number of running tasks
    PRIMARY KEY (namespace, limit_key)
) WITHOUT ROWID, STRICT;
CREATE TABLE taskmq_locks (
    name TEXT NOT NULL,
    owner TEXT NOT NULL,
    expires_at INTEGER NOT NULL,
    PRIMARY KEY (name)
) STRICT;
CREATE TABLE taskmq_parked (
    namespace TEXT NOT NULL,
    limit_key TEXT NOT NULL,
    handler_id INTEGER NOT NULL,
    n INTEGER NOT NULL,  -- the limit that these tasks have
    parked INTEGER NOT NULL,  -- how many tasks are parked
    owed INTEGER NOT NULL,  -- number due to return to their ready lists
    v INTEGER NOT NULL,  -- virtual time for fairness between partitions
    j INTEGER NOT NULL,  -- join counter of their partitions
    PRIMARY KEY (namespace, limit_key, handler_id, n)
) WITHOUT ROWID, STRICT;
CREATE TABLE taskmq_queues (
    queue_id INTEGER NOT NULL,  -- compact id that tasks refer to
    namespace TEXT NOT NULL,  -- the app's namespace, or the server's environment id
    name TEXT NOT NULL,
    aging_us INTEGER DEFAULT '0' NOT NULL,  -- waiting time equal to one priority level; 0: strict order
    weight REAL DEFAULT '1' NOT NULL,  -- share among the queues at one priority level
    served REAL DEFAULT '0' NOT NULL,  -- tasks claimed, adjusted by the catch-up limit
    v INTEGER DEFAULT '0' NOT NULL,  -- virtual time for fairness between partitions
    j INTEGER DEFAULT '0' NOT NULL,  -- join counter of the partitions
    utag INTEGER DEFAULT '0' NOT NULL,  -- fairness tag of the unpartitioned tasks
    ulive INTEGER DEFAULT '0' NOT NULL,  -- the unpartitioned tasks are in the serving order
    flows INTEGER DEFAULT '0' NOT NULL,  -- number of rows in taskmq_flows
    paused INTEGER DEFAULT '0' NOT NULL,  -- no task can be claimed
    max_running INTEGER,  -- maximum number of running tasks; NULL: no limit
    max_queued INTEGER,  -- maximum number of waiting and delayed tasks; NULL: no limit
    rate TEXT,  -- count, microseconds, burst as JSON; NULL: no rate
    level INTEGER,  -- level of the rate's bucket at level_at; NULL: full
    level_at INTEGER DEFAULT '0' NOT NULL,  -- when the level was measured
    open_at INTEGER,  -- when the rate lets the next task start; NULL: now
    limited INTEGER DEFAULT '0' NOT NULL,  -- the queue has had a task with a concurrency limit
    hold INTEGER DEFAULT '0' NOT NULL,  -- a dead task stops its ordered partition
    lease_us INTEGER,  -- lease of a delivery; NULL: the worker's
    config TEXT,  -- settings as configured, JSON; NULL: never configured
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name)
) STRICT;
INSERT INTO "taskmq_queues" VALUES(1,'default','default',0,1.0,3.0,16777216,1,33554432,0,1,0,NULL,NULL,NULL,NULL,0,NULL,0,0,NULL,NULL);
CREATE TABLE taskmq_rates (
    namespace TEXT NOT NULL,
    limit_key TEXT NOT NULL,
    n INTEGER NOT NULL,  -- 0 (1 with parked tasks): the key's row; negative: a list in taskmq_parked
    moment INTEGER NOT NULL,  -- booked until; for a parked list: tokens counted until
    handler_id INTEGER,  -- for a parked list
    terms TEXT,  -- for a parked list: n, count, microseconds, burst
    opens_at INTEGER,  -- time of a parked list's next token
    PRIMARY KEY (namespace, limit_key, n)
) WITHOUT ROWID, STRICT;
CREATE TABLE taskmq_samples (
    namespace TEXT NOT NULL,
    slot INTEGER NOT NULL,  -- position in the ring buffer
    data TEXT NOT NULL,
    PRIMARY KEY (namespace, slot)
) WITHOUT ROWID, STRICT;
CREATE TABLE taskmq_schedules (
    namespace TEXT NOT NULL,
    name TEXT NOT NULL,
    queue TEXT NOT NULL,  -- queue of the schedule's tasks
    revision INTEGER NOT NULL,  -- changes with each write, for compare-and-set
    due_at INTEGER,  -- when the next tick is due; NULL: inactive
    versions TEXT NOT NULL,  -- definitions, newest last, JSON
    body TEXT NOT NULL,  -- state and recent decisions, JSON
    PRIMARY KEY (namespace, name)
) WITHOUT ROWID, STRICT;
CREATE TABLE taskmq_schema (
    version INTEGER NOT NULL,
    PRIMARY KEY (version)
) STRICT;
INSERT INTO "taskmq_schema" VALUES(2);
CREATE TABLE taskmq_stages (
    namespace TEXT NOT NULL,
    workflow TEXT NOT NULL,  -- common prefix of the step ids
    first INTEGER NOT NULL,  -- number of its first step
    last INTEGER NOT NULL,  -- number of its last step
    size INTEGER NOT NULL,  -- number of steps that will run
    waits INTEGER NOT NULL,  -- unmet dependencies; stage 0: steps that may still run
    opens TEXT,  -- dependents: condition and first step of each, JSON
    root TEXT,  -- stage 0: the task to open at the end
    look_at INTEGER,  -- next check by maintenance; NULL: none needed
    PRIMARY KEY (namespace, workflow, first)
) WITHOUT ROWID, STRICT;
CREATE TABLE taskmq_tasks (
    seq INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT,  -- order of acceptance; never reused
    id TEXT NOT NULL,  -- public id, UUIDv7
    queue_id INTEGER NOT NULL,
    state INTEGER NOT NULL,  -- 0 due later, 1 ready, 2 running, 3 parked
    lane INTEGER,  -- flow_id, minus handler_id when unpartitioned, NULL before the first due time
    priority INTEGER DEFAULT '0' NOT NULL,
    aging_us INTEGER DEFAULT '0' NOT NULL,  -- copied from the queue
    available_at INTEGER NOT NULL,  -- earliest start
    dispatch_at INTEGER GENERATED ALWAYS AS (available_at - priority * aging_us) STORED,  -- order in an aging queue; equals available_at in a strict one
    s1 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN available_at - priority * aging_us ELSE 9 - priority END) STORED,  -- order in the ready list, first part
    s2 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN priority ELSE 0 END) STORED,  -- order in the ready list, second part
    due_at INTEGER,  -- state 0: when it falls due; state 2: end of the lease
    retry_at INTEGER,  -- end of the last retry's or defer's delay
    code TEXT,  -- partition code
    pweight INTEGER,  -- weight that the task sets on its partition
    pmax INTEGER,  -- max_running that the task sets on its partition
    epoch INTEGER DEFAULT '0' NOT NULL,  -- claims so far: the fencing token
    attempts INTEGER DEFAULT '0' NOT NULL,  -- executions that were started and have ended
    max_attempts INTEGER NOT NULL,
    blamed INTEGER DEFAULT '0' NOT NULL,  -- leases that expired while the task was assumed to be started
    expiries INTEGER DEFAULT '0' NOT NULL,  -- leases that expired
    batch INTEGER,  -- the claim that took it; below 0: a reservation, minus its time
    position INTEGER,  -- position in that claim
    run_lane INTEGER,  -- lane, while it is claimed in a run longer than one
    started INTEGER DEFAULT '0' NOT NULL,  -- known to have been started in this epoch
    started_at INTEGER,  -- first known start of this epoch
    worker TEXT,
    cancel_requested INTEGER DEFAULT '0' NOT NULL,  -- end as CANCELLED unless it succeeds
    replays INTEGER DEFAULT '0' NOT NULL,  -- number of replays from the dead letters
    created_at INTEGER NOT NULL,
    expires_at INTEGER,  -- must be started before
    deadline_at INTEGER,  -- must be finished before
    retention INTEGER,  -- microseconds to keep the finished record; NULL: its state's default
    handler TEXT NOT NULL,
    handler_id INTEGER NOT NULL,
    version TEXT,  -- handler version
    limit_key TEXT,  -- key of the concurrency limit
    limit_n INTEGER,  -- maximum running tasks for that key
    rtag INTEGER,  -- fairness tag for returning from parking
    progress TEXT,  -- progress reported by the handler, JSON
    idem_key TEXT,  -- idempotency key
    digest TEXT,  -- content hash of a keyed task; a replay reuses it
    key_mode INTEGER DEFAULT '0' NOT NULL,  -- key lifetime: 0 as the record, 1 until finished, 2 its TTL
    tags TEXT,  -- JSON array
    attempt_log TEXT,  -- JSON array of failed attempts
    body TEXT NOT NULL,  -- envelope: arguments and options, JSON
    CONSTRAINT ck_taskmq_tasks_priority CHECK (priority BETWEEN 0 AND 9),
    CONSTRAINT ck_taskmq_tasks_state CHECK (state BETWEEN 0 AND 3)
) STRICT;
INSERT INTO "taskmq_tasks" VALUES(1,'01a2b28db73c7229943c949d7dd8892e',1,0,-1,0,0,1800086400000000,1800086400000000,1800086400000000,NULL,NULL,NULL,1,0,3,0,0,NULL,NULL,NULL,0,NULL,NULL,0,0,1800000000000000,NULL,NULL,NULL,'order',1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,'{"args":["sleep"]}');
INSERT INTO "taskmq_tasks" VALUES(2,'01a2b28db743739b9fee3a3a2f998bf9',1,1,2,0,0,1800000000000000,NULL,2115619200000000,'!customer',NULL,NULL,1,0,3,0,0,NULL,NULL,NULL,0,NULL,NULL,0,0,1800000000000000,NULL,NULL,NULL,'order',1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,'{"args":["message"]}');
INSERT INTO "taskmq_tasks" VALUES(3,'01a2b28db74670b194765fc766ece71e',1,0,-1,0,0,1800172800000000,1800172800000000,1800172800000000,NULL,NULL,NULL,1,0,3,0,0,NULL,NULL,NULL,0,NULL,NULL,0,0,1800000000000000,NULL,NULL,NULL,'order',1,NULL,NULL,NULL,NULL,NULL,NULL,NULL,0,NULL,NULL,'{"args":["timeout"]}');
CREATE TABLE taskmq_workers (
    namespace TEXT NOT NULL,
    id TEXT NOT NULL,
    info TEXT NOT NULL,  -- JSON
    expires_at INTEGER NOT NULL,
    PRIMARY KEY (namespace, id)
) STRICT;
CREATE INDEX ix_taskmq_changes_tick ON taskmq_changes (tick);
CREATE INDEX ix_taskmq_parked_owed ON taskmq_parked (handler_id) WHERE owed>0;
CREATE INDEX ix_taskmq_flows_due ON taskmq_flows (queue_id, blocked_until, blocked_seq) WHERE blocked_until IS NOT NULL;
CREATE INDEX ix_taskmq_flows_handler ON taskmq_flows (queue_id, hhandler, h1, k2, k3, code) WHERE elig=1;
CREATE INDEX ix_taskmq_flows_stopped ON taskmq_flows (queue_id, code, flow_id) WHERE held_by IS NOT NULL OR paused=1 OR blocked_until IS NOT NULL;
CREATE INDEX ix_taskmq_flows_turn ON taskmq_flows (queue_id, h1, k2, k3, code) WHERE elig=1;
CREATE INDEX ix_taskmq_tasks_again ON taskmq_tasks (queue_id, retry_at, seq) WHERE retry_at IS NOT NULL AND state=0;
CREATE INDEX ix_taskmq_tasks_due ON taskmq_tasks (queue_id, due_at, seq) WHERE state=0;
CREATE INDEX ix_taskmq_tasks_expiry ON taskmq_tasks (queue_id, expires_at) WHERE expires_at IS NOT NULL AND state<>2;
CREATE UNIQUE INDEX ix_taskmq_tasks_id ON taskmq_tasks (id);
CREATE INDEX ix_taskmq_tasks_lease ON taskmq_tasks (queue_id, due_at) WHERE state=2;
CREATE INDEX ix_taskmq_tasks_line ON taskmq_tasks (lane, s1, s2, seq, handler_id) WHERE state=1;
CREATE INDEX ix_taskmq_tasks_parked ON taskmq_tasks (handler_id, limit_key, limit_n, s1, s2, rtag, seq) WHERE state=3;
CREATE INDEX ix_taskmq_tasks_parked_first ON taskmq_tasks (lane, handler_id, limit_key, limit_n, s1, s2, seq) WHERE state=3;
CREATE INDEX ix_taskmq_tasks_parked_last ON taskmq_tasks (lane, handler_id, limit_key, limit_n, rtag) WHERE state=3;
CREATE INDEX ix_taskmq_tasks_retry ON taskmq_tasks (queue_id, retry_at) WHERE retry_at IS NOT NULL AND state=1;
CREATE INDEX ix_taskmq_tasks_run ON taskmq_tasks (run_lane) WHERE run_lane IS NOT NULL;
CREATE INDEX ix_taskmq_history_dead ON taskmq_history (queue_id, id) WHERE state=5;
CREATE INDEX ix_taskmq_history_delete ON taskmq_history (delete_at);
CREATE INDEX ix_taskmq_history_died ON taskmq_history (queue_id, finished_at, id) WHERE state=5;
CREATE INDEX ix_taskmq_history_tagged ON taskmq_history (id, tags) WHERE tags IS NOT NULL;
CREATE INDEX ix_taskmq_keys_expiry ON taskmq_keys (expires_at) WHERE expires_at IS NOT NULL;
CREATE INDEX ix_taskmq_schedules_due ON taskmq_schedules (namespace, due_at) WHERE due_at IS NOT NULL;
CREATE INDEX ix_taskmq_stages_look ON taskmq_stages (namespace, look_at) WHERE look_at IS NOT NULL;
CREATE INDEX ix_taskmq_rates_opens ON taskmq_rates (handler_id, opens_at) WHERE opens_at IS NOT NULL;
CREATE INDEX ix_taskmq_rates_spent ON taskmq_rates (namespace, moment) WHERE n=0;
DELETE FROM "sqlite_sequence";
INSERT INTO "sqlite_sequence" VALUES('taskmq_tasks',3);
COMMIT;
