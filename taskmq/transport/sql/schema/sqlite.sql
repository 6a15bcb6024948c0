-- Written by `make schema` from tables.py, which says more about the tables.

-- queues: settings, service and virtual time
CREATE TABLE IF NOT EXISTS taskmq_queues (
    queue_id INTEGER NOT NULL,  -- small number that tasks carry
    namespace TEXT NOT NULL,  -- tenant of the server, prefix of the library
    name TEXT NOT NULL,
    aging_us INTEGER DEFAULT '0' NOT NULL,  -- worth of a priority level; 0: strict order
    weight REAL DEFAULT '1' NOT NULL,  -- share among queues of one band
    served REAL DEFAULT '0' NOT NULL,  -- tasks claimed, as the clamp left it
    v INTEGER DEFAULT '0' NOT NULL,  -- virtual time of the turns between flows
    j INTEGER DEFAULT '0' NOT NULL,  -- join counter of the flows
    utag INTEGER DEFAULT '0' NOT NULL,  -- tag of the unpartitioned flow
    ulive INTEGER DEFAULT '0' NOT NULL,  -- the unpartitioned flow has joined
    flows INTEGER DEFAULT '0' NOT NULL,  -- its rows in taskmq_flows
    paused INTEGER DEFAULT '0' NOT NULL,  -- nothing is claimed
    max_running INTEGER,  -- most tasks in workers' hands; NULL: no limit
    max_queued INTEGER,  -- most tasks that wait or are due later; NULL: no limit
    rate TEXT,  -- count, microseconds, burst as JSON; NULL: no rate
    level INTEGER,  -- of the rate's bucket at level_at; NULL: full
    level_at INTEGER DEFAULT '0' NOT NULL,  -- when the level was taken
    open_at INTEGER,  -- when the rate lets the next task start; NULL: now
    limited INTEGER DEFAULT '0' NOT NULL,  -- it has seen a task with a concurrency limit
    hold INTEGER DEFAULT '0' NOT NULL,  -- a dead task stops its ordered partition
    lease_us INTEGER,  -- lease of a delivery; NULL: the worker's
    config TEXT,  -- settings as configured, JSON; NULL: never configured
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name)
) STRICT;

-- what a claim must be able to run, for each queue
CREATE TABLE IF NOT EXISTS taskmq_handlers (
    handler_id INTEGER NOT NULL,  -- small number that tasks carry
    queue_id INTEGER NOT NULL,
    name TEXT NOT NULL,
    version TEXT NOT NULL,
    keyed INTEGER DEFAULT '0' NOT NULL,  -- its tasks have a concurrency limit: one that has none counts as another handler
    PRIMARY KEY (handler_id),
    CONSTRAINT uq_taskmq_handlers_name UNIQUE (queue_id, name, version, keyed)
) STRICT;

-- how many tasks there are, so that nobody counts them
CREATE TABLE IF NOT EXISTS taskmq_counts (
    handler_id INTEGER NOT NULL,
    kind INTEGER NOT NULL,  -- see constants.py
    priority INTEGER NOT NULL,
    n INTEGER NOT NULL,
    PRIMARY KEY (handler_id, kind, priority)
) WITHOUT ROWID, STRICT;

-- which queues have changed, once somebody claims from very many (sqlite/ranking.py)
CREATE TABLE IF NOT EXISTS taskmq_changes (
    queue_id INTEGER NOT NULL,
    tick INTEGER NOT NULL,  -- of its last change; greater than all before
    watched INTEGER DEFAULT '0' NOT NULL,  -- every change is entered, not only that it was made or deleted
    PRIMARY KEY (queue_id)
);
CREATE INDEX IF NOT EXISTS ix_taskmq_changes_tick ON taskmq_changes (tick);

-- concurrency limits with tasks running or parked
CREATE TABLE IF NOT EXISTS taskmq_limits (
    namespace TEXT NOT NULL,
    limit_key TEXT NOT NULL,
    running INTEGER NOT NULL,  -- its tasks in workers' hands
    PRIMARY KEY (namespace, limit_key)
) WITHOUT ROWID, STRICT;

-- parked tasks by key, handler of a queue and limit (policy/limits.py)
CREATE TABLE IF NOT EXISTS taskmq_parked (
    namespace TEXT NOT NULL,
    limit_key TEXT NOT NULL,
    handler_id INTEGER NOT NULL,
    n INTEGER NOT NULL,  -- the limit that these tasks have
    parked INTEGER NOT NULL,  -- how many tasks are parked
    owed INTEGER NOT NULL,  -- how many of them are to return to their lines
    v INTEGER NOT NULL,  -- virtual time of the turns between their partitions
    j INTEGER NOT NULL,  -- join counter of their partitions
    PRIMARY KEY (namespace, limit_key, handler_id, n)
) WITHOUT ROWID, STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_parked_owed ON taskmq_parked (handler_id) WHERE owed>0;

-- partitions with something in line, running, retrying or blocked
CREATE TABLE IF NOT EXISTS taskmq_flows (
    flow_id INTEGER NOT NULL,  -- seq of the task that gave birth to it
    queue_id INTEGER NOT NULL,
    code TEXT NOT NULL,  -- partition code; ordered when it starts with !
    weight INTEGER DEFAULT '1' NOT NULL,
    tag INTEGER DEFAULT '0' NOT NULL,  -- virtual tag: the smallest goes next
    h1 INTEGER,  -- sort key of the first task in line
    h2 INTEGER,  -- sort key, second part
    hseq INTEGER,  -- sort key, third part: seq
    hhandler INTEGER,  -- its handler_id
    k2 INTEGER,  -- order of turns after h1: tag, or h2 in an aging queue
    k3 INTEGER,  -- order of turns, third part
    elig INTEGER DEFAULT '0' NOT NULL,  -- its head may be claimed now
    n_run INTEGER DEFAULT '0' NOT NULL,  -- its tasks in workers' hands
    n_wait INTEGER DEFAULT '0' NOT NULL,  -- its tasks that wait outside the line: for a retry, or parked
    max_running INTEGER,  -- most of its tasks in workers' hands; NULL: no limit
    p1 INTEGER,  -- sort key of the first parked task of an ordered partition: nothing behind it may start
    p2 INTEGER,  -- sort key, second part
    pseq INTEGER,  -- sort key, third part: seq
    blocked_until INTEGER,  -- nothing of it starts before
    blocked_seq INTEGER,  -- seq of the task that blocked it
    held_by TEXT,  -- the dead task that stops it
    paused INTEGER DEFAULT '0' NOT NULL,  -- an operator stopped it
    PRIMARY KEY (flow_id),
    CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code)
) STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_flows_due ON taskmq_flows (queue_id, blocked_until, blocked_seq) WHERE blocked_until IS NOT NULL;
CREATE INDEX IF NOT EXISTS ix_taskmq_flows_handler ON taskmq_flows (queue_id, hhandler, h1, k2, k3, code) WHERE elig=1;
CREATE INDEX IF NOT EXISTS ix_taskmq_flows_stopped ON taskmq_flows (queue_id, code, flow_id) WHERE held_by IS NOT NULL OR paused=1 OR blocked_until IS NOT NULL;
CREATE INDEX IF NOT EXISTS ix_taskmq_flows_turn ON taskmq_flows (queue_id, h1, k2, k3, code) WHERE elig=1;

-- unfinished tasks
CREATE TABLE IF NOT EXISTS taskmq_tasks (
    seq INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT,  -- order of acceptance; never reused
    id TEXT NOT NULL,  -- public id, UUIDv7
    queue_id INTEGER NOT NULL,
    state INTEGER NOT NULL,  -- 0 due later, 1 ready, 2 running, 3 parked
    lane INTEGER,  -- flow_id, minus handler_id when unpartitioned, NULL before the first due time
    priority INTEGER DEFAULT '0' NOT NULL,
    aging_us INTEGER DEFAULT '0' NOT NULL,  -- copied from the queue
    available_at INTEGER NOT NULL,  -- earliest start
    dispatch_at INTEGER GENERATED ALWAYS AS (available_at - priority * aging_us) STORED,  -- order in an aging queue; equals available_at in a strict one
    s1 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN available_at - priority * aging_us ELSE 9 - priority END) STORED,  -- order in line, first part
    s2 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN priority ELSE 0 END) STORED,  -- order in line, second part
    due_at INTEGER,  -- state 0: when it falls due; state 2: end of the lease
    retry_at INTEGER,  -- end of the last retry's or defer's delay
    code TEXT,  -- partition code
    pweight INTEGER,  -- partition weight that it brings along
    pmax INTEGER,  -- partition's max_running that it brings along
    epoch INTEGER DEFAULT '0' NOT NULL,  -- claims so far: the fencing token
    attempts INTEGER DEFAULT '0' NOT NULL,  -- executions that were started and have ended
    max_attempts INTEGER NOT NULL,
    blamed INTEGER DEFAULT '0' NOT NULL,  -- leases that ended while it was taken for started
    expiries INTEGER DEFAULT '0' NOT NULL,  -- leases that ended
    batch INTEGER,  -- the claim that took it; below 0: a reservation, minus its time
    position INTEGER,  -- its place in that claim
    run_lane INTEGER,  -- lane, while it is claimed in a run longer than one
    started INTEGER DEFAULT '0' NOT NULL,  -- known to have been started in this epoch
    started_at INTEGER,  -- first known start of this epoch
    worker TEXT,
    cancel_requested INTEGER DEFAULT '0' NOT NULL,  -- end as CANCELLED unless it succeeds
    replays INTEGER DEFAULT '0' NOT NULL,  -- times it came back from the dead letters
    created_at INTEGER NOT NULL,
    expires_at INTEGER,  -- must be started before
    deadline_at INTEGER,  -- must be finished before
    retention INTEGER,  -- microseconds to keep the record once ended; NULL: the default of its end
    handler TEXT NOT NULL,
    handler_id INTEGER NOT NULL,
    version TEXT,  -- of the handler
    limit_key TEXT,  -- its concurrency limit
    limit_n INTEGER,  -- most running tasks of that key
    rtag INTEGER,  -- turn of its return, once it was parked
    progress TEXT,  -- what the running handler says of itself, JSON
    idem_key TEXT,  -- idempotency key
    digest TEXT,  -- hash of the content, where there is a key: a replay takes it again
    key_mode INTEGER DEFAULT '0' NOT NULL,  -- 0: key lives as long as the record, 1: until the end, 2: by its own time
    tags TEXT,  -- JSON array
    attempt_log TEXT,  -- JSON array of failed attempts
    body TEXT NOT NULL,  -- envelope: arguments and options, JSON
    CONSTRAINT ck_taskmq_tasks_priority CHECK (priority BETWEEN 0 AND 9),
    CONSTRAINT ck_taskmq_tasks_state CHECK (state BETWEEN 0 AND 3)
) STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_again ON taskmq_tasks (queue_id, retry_at, seq) WHERE retry_at IS NOT NULL AND state=0;
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_due ON taskmq_tasks (queue_id, due_at, seq) WHERE state=0;
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_expiry ON taskmq_tasks (queue_id, expires_at) WHERE expires_at IS NOT NULL AND state<>2;
CREATE UNIQUE INDEX IF NOT EXISTS ix_taskmq_tasks_id ON taskmq_tasks (id);
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_lease ON taskmq_tasks (queue_id, due_at) WHERE state=2;
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_line ON taskmq_tasks (lane, s1, s2, seq, handler_id) WHERE state=1;
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_parked ON taskmq_tasks (handler_id, limit_key, limit_n, s1, s2, rtag, seq) WHERE state=3;
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_parked_first ON taskmq_tasks (lane, handler_id, limit_key, limit_n, s1, s2, seq) WHERE state=3;
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_parked_last ON taskmq_tasks (lane, handler_id, limit_key, limit_n, rtag) WHERE state=3;
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_retry ON taskmq_tasks (queue_id, retry_at) WHERE retry_at IS NOT NULL AND state=1;
CREATE INDEX IF NOT EXISTS ix_taskmq_tasks_run ON taskmq_tasks (run_lane) WHERE run_lane IS NOT NULL;

-- ended tasks until their retention is over
CREATE TABLE IF NOT EXISTS taskmq_history (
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
    started_at INTEGER,  -- start of the execution that ended it
    worker TEXT,  -- who ran it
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
CREATE INDEX IF NOT EXISTS ix_taskmq_history_dead ON taskmq_history (queue_id, id) WHERE state=5;
CREATE INDEX IF NOT EXISTS ix_taskmq_history_delete ON taskmq_history (delete_at);
CREATE INDEX IF NOT EXISTS ix_taskmq_history_died ON taskmq_history (queue_id, finished_at, id) WHERE state=5;

-- idempotency keys
CREATE TABLE IF NOT EXISTS taskmq_keys (
    queue_id INTEGER NOT NULL,
    idem_key TEXT NOT NULL,
    task_id TEXT NOT NULL,
    digest TEXT NOT NULL,  -- hash of the content
    expires_at INTEGER,  -- end of its own life; NULL: lives with the task's record
    PRIMARY KEY (queue_id, idem_key)
) WITHOUT ROWID, STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_keys_expiry ON taskmq_keys (expires_at) WHERE expires_at IS NOT NULL;

-- named leases
CREATE TABLE IF NOT EXISTS taskmq_locks (
    name TEXT NOT NULL,
    owner TEXT NOT NULL,
    expires_at INTEGER NOT NULL,
    PRIMARY KEY (name)
) STRICT;

-- live workers
CREATE TABLE IF NOT EXISTS taskmq_workers (
    namespace TEXT NOT NULL,
    id TEXT NOT NULL,
    info TEXT NOT NULL,  -- JSON
    expires_at INTEGER NOT NULL,
    PRIMARY KEY (namespace, id)
) STRICT;

-- schedules
CREATE TABLE IF NOT EXISTS taskmq_schedules (
    namespace TEXT NOT NULL,
    name TEXT NOT NULL,
    queue TEXT NOT NULL,  -- where its tasks go
    revision INTEGER NOT NULL,  -- another number after each write: what a write must have read
    due_at INTEGER,  -- when the next tick is to be decided; NULL: it rests
    versions TEXT NOT NULL,  -- what it is, newest last, JSON
    body TEXT NOT NULL,  -- how it stands and what was decided, JSON
    PRIMARY KEY (namespace, name)
) WITHOUT ROWID, STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_schedules_due ON taskmq_schedules (namespace, due_at) WHERE due_at IS NOT NULL;

-- steps of workflows that wait for the same ends and have the same followers
CREATE TABLE IF NOT EXISTS taskmq_stages (
    namespace TEXT NOT NULL,
    workflow TEXT NOT NULL,  -- what the ids of its steps begin with
    first INTEGER NOT NULL,  -- number of its first step
    last INTEGER NOT NULL,  -- number of its last step
    size INTEGER NOT NULL,  -- steps of it that will run
    waits INTEGER NOT NULL,  -- ends that it waits for; stage 0: steps that may still run
    opens TEXT,  -- what its ends count for: when, and a follower's first step, JSON
    root TEXT,  -- stage 0: the task to open at the end
    look_at INTEGER,  -- when maintenance looks at the workflow; NULL: it need not
    PRIMARY KEY (namespace, workflow, first)
) WITHOUT ROWID, STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_stages_look ON taskmq_stages (namespace, look_at) WHERE look_at IS NOT NULL;

-- rates by key, while tokens are taken or tasks parked (policy/key_rate.py)
CREATE TABLE IF NOT EXISTS taskmq_rates (
    namespace TEXT NOT NULL,
    limit_key TEXT NOT NULL,
    n INTEGER NOT NULL,  -- 0, or 1 with parked tasks: the key; below: its line in taskmq_parked
    moment INTEGER NOT NULL,  -- booked until; of a line: until when it has counted tokens
    handler_id INTEGER,  -- of a line
    terms TEXT,  -- of a line: n, count, microseconds, burst
    opens_at INTEGER,  -- when the next token comes for a line
    PRIMARY KEY (namespace, limit_key, n)
) WITHOUT ROWID, STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_rates_opens ON taskmq_rates (handler_id, opens_at) WHERE opens_at IS NOT NULL;
CREATE INDEX IF NOT EXISTS ix_taskmq_rates_spent ON taskmq_rates (namespace, moment) WHERE n=0;

-- what dashboards keep: samples of the last days
CREATE TABLE IF NOT EXISTS taskmq_samples (
    namespace TEXT NOT NULL,
    slot INTEGER NOT NULL,  -- each is written again and again
    data TEXT NOT NULL,
    PRIMARY KEY (namespace, slot)
) WITHOUT ROWID, STRICT;

-- which schema this database has
CREATE TABLE IF NOT EXISTS taskmq_schema (
    version INTEGER NOT NULL,
    PRIMARY KEY (version)
) STRICT;
