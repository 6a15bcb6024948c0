CREATE TABLE taskmq_migrations (
    version INTEGER NOT NULL COMMENT 'number of the migration',
    name VARCHAR(128) NOT NULL COMMENT 'what it brings',
    applied_at BIGINT NOT NULL COMMENT 'when',
    PRIMARY KEY (version)
)COMMENT='migrations that were applied to this database';
CREATE TABLE taskmq_count_deltas (
    handler_id INTEGER NOT NULL,
    kind SMALLINT NOT NULL COMMENT 'see codes.py',
    priority SMALLINT NOT NULL,
    slot SMALLINT NOT NULL COMMENT 'so that writers do not meet',
    n BIGINT NOT NULL,
    PRIMARY KEY (handler_id, kind, priority, slot)
)COMMENT='to be added to taskmq_counts: what was written without the lock of a queue' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_counts (
    handler_id INTEGER NOT NULL,
    kind SMALLINT NOT NULL COMMENT 'see codes.py',
    priority SMALLINT NOT NULL,
    n BIGINT NOT NULL,
    PRIMARY KEY (handler_id, kind, priority)
)COMMENT='how many tasks there are, so that nobody counts them' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_flows (
    flow_id BIGINT NOT NULL COMMENT 'seq of the task that gave birth to it',
    queue_id INTEGER NOT NULL,
    code VARCHAR(255) NOT NULL COMMENT 'partition code; ordered when it starts with !',
    weight INTEGER NOT NULL DEFAULT '1',
    tag BIGINT NOT NULL COMMENT 'virtual tag: the smallest goes next' DEFAULT '0',
    h1 BIGINT COMMENT 'sort key of the first task in line',
    h2 BIGINT COMMENT 'sort key, second part',
    hseq BIGINT COMMENT 'sort key, third part: seq',
    hhandler INTEGER COMMENT 'its handler_id',
    k2 BIGINT COMMENT 'order of turns after h1: tag, or h2 in an aging queue',
    k3 BIGINT COMMENT 'order of turns, third part',
    elig SMALLINT NOT NULL COMMENT 'its head may be claimed now' DEFAULT '0',
    n_run INTEGER NOT NULL COMMENT 'its tasks in workers'' hands' DEFAULT '0',
    n_wait INTEGER NOT NULL COMMENT 'its tasks that wait outside the line: for a retry, or parked' DEFAULT '0',
    max_running INTEGER COMMENT 'most of its tasks in workers'' hands; NULL: no limit',
    p1 BIGINT COMMENT 'sort key of the first parked task of an ordered partition: nothing behind it may start',
    p2 BIGINT COMMENT 'sort key, second part',
    pseq BIGINT COMMENT 'sort key, third part: seq',
    blocked_until BIGINT COMMENT 'nothing of it starts before',
    blocked_seq BIGINT COMMENT 'seq of the task that blocked it',
    held_by VARCHAR(32) COMMENT 'the dead task that stops it',
    paused SMALLINT NOT NULL COMMENT 'an operator stopped it' DEFAULT '0',
    PRIMARY KEY (flow_id),
    CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code),
    INDEX ix_taskmq_flows_turn (queue_id, elig, h1, k2, k3, code),
    INDEX ix_taskmq_flows_of_handler (hhandler, elig, h1, k2, k3, code),
    INDEX ix_taskmq_flows_due (queue_id, blocked_until, blocked_seq)
)COMMENT='partitions with something in line, running, retrying or blocked' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_handlers (
    handler_id INTEGER NOT NULL COMMENT 'small number that tasks carry' AUTO_INCREMENT,
    queue_id INTEGER NOT NULL,
    name VARCHAR(128) NOT NULL,
    version VARCHAR(64) NOT NULL,
    keyed SMALLINT NOT NULL COMMENT 'its tasks have a concurrency limit: one that has none counts as another handler' DEFAULT '0',
    PRIMARY KEY (handler_id),
    CONSTRAINT uq_taskmq_handlers_name UNIQUE (queue_id, name, version, keyed)
)COMMENT='what a claim must be able to run, for each queue' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_history (
    id VARCHAR(32) NOT NULL,
    queue_id INTEGER NOT NULL,
    state SMALLINT NOT NULL COMMENT '4 succeeded, 5 failed, 6 cancelled, 7 expired',
    seq BIGINT NOT NULL,
    priority SMALLINT NOT NULL,
    aging_us BIGINT NOT NULL,
    available_at BIGINT NOT NULL,
    code VARCHAR(255),
    pweight INTEGER,
    pmax INTEGER,
    epoch INTEGER NOT NULL,
    attempts INTEGER NOT NULL,
    max_attempts INTEGER NOT NULL,
    replays INTEGER NOT NULL,
    created_at BIGINT NOT NULL,
    started_at BIGINT COMMENT 'start of the execution that ended it',
    worker VARCHAR(128) COMMENT 'who ran it',
    finished_at BIGINT NOT NULL,
    delete_at BIGINT NOT NULL COMMENT 'end of its retention',
    retention BIGINT COMMENT 'as in tasks',
    handler VARCHAR(128) NOT NULL,
    handler_id INTEGER NOT NULL,
    version VARCHAR(64),
    limit_key VARCHAR(512),
    limit_n INTEGER,
    progress MEDIUMTEXT,
    idem_key VARCHAR(512),
    digest VARCHAR(32),
    key_mode SMALLINT NOT NULL COMMENT 'as in tasks' DEFAULT '0',
    tags MEDIUMTEXT,
    attempt_log MEDIUMTEXT,
    reason VARCHAR(128) COMMENT 'why it is dead',
    error MEDIUMTEXT,
    traceback MEDIUMTEXT,
    result MEDIUMTEXT COMMENT 'JSON',
    body MEDIUMTEXT NOT NULL,
    PRIMARY KEY (id),
    INDEX ix_taskmq_history_delete (delete_at),
    INDEX ix_taskmq_history_dead (queue_id, state, id)
)COMMENT='ended tasks until their retention is over' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_keys (
    queue_id INTEGER NOT NULL,
    idem_key VARCHAR(512) NOT NULL,
    task_id VARCHAR(32) NOT NULL,
    digest VARCHAR(32) NOT NULL COMMENT 'hash of the content',
    expires_at BIGINT COMMENT 'end of its own life; NULL: lives with the task''s record',
    PRIMARY KEY (queue_id, idem_key),
    INDEX ix_taskmq_keys_expiry (expires_at)
)COMMENT='idempotency keys' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_limits (
    namespace VARCHAR(64) NOT NULL,
    limit_key VARCHAR(512) NOT NULL,
    running INTEGER NOT NULL COMMENT 'its tasks in workers'' hands',
    PRIMARY KEY (namespace, limit_key)
)COMMENT='concurrency limits with tasks running or parked' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_locks (
    name VARCHAR(128) NOT NULL,
    owner VARCHAR(128) NOT NULL,
    expires_at BIGINT NOT NULL,
    PRIMARY KEY (name)
)COMMENT='named leases' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_parked (
    namespace VARCHAR(64) NOT NULL,
    limit_key VARCHAR(512) NOT NULL,
    handler_id INTEGER NOT NULL,
    n INTEGER NOT NULL COMMENT 'the limit that these tasks have',
    parked INTEGER NOT NULL COMMENT 'how many tasks are parked',
    owed INTEGER NOT NULL COMMENT 'how many of them are to return to their lines',
    v BIGINT NOT NULL COMMENT 'virtual time of the turns between their partitions',
    j BIGINT NOT NULL COMMENT 'join counter of their partitions',
    PRIMARY KEY (namespace, limit_key, handler_id, n),
    INDEX ix_taskmq_parked_owed (handler_id, owed)
)COMMENT='parked tasks by key, handler of a queue and limit (policy/limits.py)' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_queues (
    queue_id INTEGER NOT NULL COMMENT 'small number that tasks carry' AUTO_INCREMENT,
    namespace VARCHAR(64) NOT NULL COMMENT 'tenant of the server, prefix of the library',
    name VARCHAR(128) NOT NULL,
    aging_us BIGINT NOT NULL COMMENT 'worth of a priority level; 0: strict order' DEFAULT '0',
    weight DOUBLE NOT NULL COMMENT 'share among queues of one band' DEFAULT '1',
    served DOUBLE NOT NULL COMMENT 'tasks claimed, as the clamp left it' DEFAULT '0',
    v BIGINT NOT NULL COMMENT 'virtual time of the turns between flows' DEFAULT '0',
    j BIGINT NOT NULL COMMENT 'join counter of the flows' DEFAULT '0',
    utag BIGINT NOT NULL COMMENT 'tag of the unpartitioned flow' DEFAULT '0',
    ulive SMALLINT NOT NULL COMMENT 'the unpartitioned flow has joined' DEFAULT '0',
    flows INTEGER NOT NULL COMMENT 'its rows in taskmq_flows' DEFAULT '0',
    paused SMALLINT NOT NULL COMMENT 'nothing is claimed' DEFAULT '0',
    max_running INTEGER COMMENT 'most tasks in workers'' hands; NULL: no limit',
    max_queued INTEGER COMMENT 'most tasks that wait or are due later; NULL: no limit',
    rate MEDIUMTEXT COMMENT 'count, microseconds, burst as JSON; NULL: no rate',
    level BIGINT COMMENT 'of the rate''s bucket at level_at; NULL: full',
    level_at BIGINT NOT NULL COMMENT 'when the level was taken' DEFAULT '0',
    open_at BIGINT COMMENT 'when the rate lets the next task start; NULL: now',
    limited SMALLINT NOT NULL COMMENT 'it has seen a task with a concurrency limit' DEFAULT '0',
    hold SMALLINT NOT NULL COMMENT 'a dead task stops its ordered partition' DEFAULT '0',
    lease_us BIGINT COMMENT 'lease of a delivery; NULL: the worker''s',
    config MEDIUMTEXT COMMENT 'settings as configured, JSON; NULL: never configured',
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name)
)COMMENT='queues: settings, service and virtual time' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_schema (
    version INTEGER NOT NULL,
    PRIMARY KEY (version)
)COMMENT='which schema this database has' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_tasks (
    seq BIGINT NOT NULL COMMENT 'order of acceptance; never reused',
    id VARCHAR(32) NOT NULL COMMENT 'public id, UUIDv7',
    queue_id INTEGER NOT NULL,
    state SMALLINT NOT NULL COMMENT '0 due later, 1 ready, 2 running, 3 parked',
    lane BIGINT COMMENT 'flow_id, minus handler_id when unpartitioned, NULL before the first due time',
    priority SMALLINT NOT NULL DEFAULT '0',
    aging_us BIGINT NOT NULL COMMENT 'copied from the queue' DEFAULT '0',
    available_at BIGINT NOT NULL COMMENT 'earliest start',
    dispatch_at BIGINT GENERATED ALWAYS AS (available_at - priority * aging_us) STORED COMMENT 'order in an aging queue; equals available_at in a strict one',
    s1 BIGINT GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN available_at - priority * aging_us ELSE 9 - priority END) STORED COMMENT 'order in line, first part',
    s2 SMALLINT GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN priority ELSE 0 END) STORED COMMENT 'order in line, second part',
    due_at BIGINT COMMENT 'state 0: when it falls due; state 2: end of the lease',
    retry_at BIGINT COMMENT 'end of the last retry''s or defer''s delay',
    code VARCHAR(255) COMMENT 'partition code',
    pweight INTEGER COMMENT 'partition weight that it brings along',
    pmax INTEGER COMMENT 'partition''s max_running that it brings along',
    epoch INTEGER NOT NULL COMMENT 'claims so far: the fencing token' DEFAULT '0',
    attempts INTEGER NOT NULL COMMENT 'executions that were started and have ended' DEFAULT '0',
    max_attempts INTEGER NOT NULL,
    blamed INTEGER NOT NULL COMMENT 'leases that ended while it was taken for started' DEFAULT '0',
    expiries INTEGER NOT NULL COMMENT 'leases that ended' DEFAULT '0',
    batch BIGINT COMMENT 'the claim that took it; below 0: a reservation, minus its time',
    position INTEGER COMMENT 'its place in that claim',
    run_lane BIGINT COMMENT 'lane, while it is claimed in a run longer than one',
    started SMALLINT NOT NULL COMMENT 'known to have been started in this epoch' DEFAULT '0',
    started_at BIGINT COMMENT 'first known start of this epoch',
    worker VARCHAR(128),
    cancel_requested SMALLINT NOT NULL COMMENT 'end as CANCELLED unless it succeeds' DEFAULT '0',
    replays INTEGER NOT NULL COMMENT 'times it came back from the dead letters' DEFAULT '0',
    created_at BIGINT NOT NULL,
    expires_at BIGINT COMMENT 'must be started before',
    deadline_at BIGINT COMMENT 'must be finished before',
    retention BIGINT COMMENT 'microseconds to keep the record once ended; NULL: the default of its end',
    handler VARCHAR(128) NOT NULL,
    handler_id INTEGER NOT NULL,
    version VARCHAR(64) COMMENT 'of the handler',
    limit_key VARCHAR(512) COMMENT 'its concurrency limit',
    limit_n INTEGER COMMENT 'most running tasks of that key',
    rtag BIGINT COMMENT 'turn of its return, once it was parked',
    progress MEDIUMTEXT COMMENT 'what the running handler says of itself, JSON',
    idem_key VARCHAR(512) COMMENT 'idempotency key',
    digest VARCHAR(32) COMMENT 'hash of the content, where there is a key: a replay takes it again',
    key_mode SMALLINT NOT NULL COMMENT '0: key lives as long as the record, 1: until the end, 2: by its own time' DEFAULT '0',
    tags MEDIUMTEXT COMMENT 'JSON array',
    attempt_log MEDIUMTEXT COMMENT 'JSON array of failed attempts',
    body MEDIUMTEXT NOT NULL COMMENT 'envelope: arguments and options, JSON',
    PRIMARY KEY (seq),
    CONSTRAINT ck_taskmq_tasks_priority CHECK (priority BETWEEN 0 AND 9),
    CONSTRAINT ck_taskmq_tasks_state CHECK (state BETWEEN 0 AND 3),
    UNIQUE INDEX ix_taskmq_tasks_id (id),
    INDEX ix_taskmq_tasks_line (lane, state, s1, s2, seq, handler_id),
    INDEX ix_taskmq_tasks_due (queue_id, state, due_at, seq),
    INDEX ix_taskmq_tasks_retry (queue_id, state, retry_at),
    INDEX ix_taskmq_tasks_run (run_lane),
    INDEX ix_taskmq_tasks_expiry (queue_id, expires_at),
    INDEX ix_taskmq_tasks_parked (handler_id, limit_key, limit_n, state, s1, s2, rtag, seq),
    INDEX ix_taskmq_tasks_parked_first (lane, state, handler_id, limit_key, limit_n, s1, s2, seq),
    INDEX ix_taskmq_tasks_parked_last (lane, state, handler_id, limit_key, limit_n, rtag)
)COMMENT='unfinished tasks' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_workers (
    namespace VARCHAR(64) NOT NULL,
    id VARCHAR(128) NOT NULL,
    info MEDIUMTEXT NOT NULL COMMENT 'JSON',
    expires_at BIGINT NOT NULL,
    PRIMARY KEY (namespace, id)
)COMMENT='live workers' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_guards (
  namespace VARCHAR(64) NOT NULL, name VARCHAR(128) NOT NULL, PRIMARY KEY (namespace, name)
) COMMENT='what a publish shares and delete_queue takes; no name: the lock of all limits' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
CREATE TABLE taskmq_seqs (
  seq BIGINT NOT NULL AUTO_INCREMENT PRIMARY KEY
) COMMENT='always empty: its counter numbers the tasks' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE utf8mb4_nopad_bin;
INSERT INTO taskmq_schema(version) VALUES (2);
INSERT INTO taskmq_migrations (version, name, applied_at) VALUES (1, 'tasks, queues, partitions and history of the store', 1750000000000000);
CREATE TABLE taskmq_applications (
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as users write it',
    created_at BIGINT NOT NULL COMMENT 'when',
    PRIMARY KEY (application_id),
    CONSTRAINT uq_taskmq_applications_name UNIQUE (name)
)COMMENT='who pays: the unit of fairness and quota';
CREATE TABLE taskmq_namespaces (
    namespace_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id',
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'who owns it',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as users write it',
    created_at BIGINT NOT NULL COMMENT 'when',
    PRIMARY KEY (namespace_id),
    CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name)
)COMMENT='namespaces of applications';
CREATE TABLE taskmq_environments (
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, and the namespace of the store',
    namespace_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'where it belongs',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as users write it',
    created_at BIGINT NOT NULL COMMENT 'when',
    PRIMARY KEY (environment_id),
    CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name)
)COMMENT='environments of namespaces: each has queues and tasks of its own';
CREATE TABLE taskmq_server_queues (
    queue_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, and the name of the store''s queue',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'where it belongs',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as users write it',
    alias VARCHAR(128) COLLATE utf8mb4_bin COMMENT 'name while it lives; NULL once it is deleted',
    settings TEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'as the API shows them, JSON',
    revision INTEGER NOT NULL COMMENT 'grows with every change',
    applied INTEGER NOT NULL COMMENT 'revision that the store''s queue has',
    created_at BIGINT NOT NULL COMMENT 'when',
    deleted_at BIGINT COMMENT 'when, if it is deleted',
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_server_queues_alias UNIQUE (environment_id, alias)
)COMMENT='queues of environments, as the API names them';
CREATE TABLE taskmq_tokens (
    token_id VARCHAR(16) COLLATE utf8mb4_bin NOT NULL COMMENT 'public part of the token',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'all that it opens',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'what it is for',
    secret_sha256 VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'of the secret part',
    scopes TEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'scopes and their queues, JSON',
    created_at BIGINT NOT NULL COMMENT 'when',
    expires_at BIGINT COMMENT 'when it ends; NULL: never',
    revoked_at BIGINT COMMENT 'when it was revoked',
    PRIMARY KEY (token_id)
)COMMENT='credentials; the secret itself is nowhere';
CREATE TABLE taskmq_secrets (
    name VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'what it is for',
    value VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'hex',
    PRIMARY KEY (name)
)COMMENT='what the servers of one database share';
CREATE TABLE taskmq_audit (
    audit_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, in order of time',
    at BIGINT NOT NULL COMMENT 'when',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin COMMENT 'where',
    actor VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'token id, or the command line',
    action VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'what was done',
    subject VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'to what',
    detail TEXT COLLATE utf8mb4_bin COMMENT 'JSON',
    PRIMARY KEY (audit_id)
)COMMENT='changes by operators';
INSERT INTO taskmq_migrations (version, name, applied_at) VALUES (2, 'applications, namespaces, environments, queues, tokens and audit', 1750000000000000);
CREATE TABLE taskmq_sessions (
    session_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, and the worker of the tasks it holds',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'where it works',
    worker_id VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as the worker calls itself',
    node VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'server that it is connected to',
    info TEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'capabilities, capacity, sdk, JSON',
    connected_at BIGINT NOT NULL COMMENT 'first connection',
    last_seen_at BIGINT NOT NULL COMMENT 'last message, to a few seconds',
    ended_at BIGINT COMMENT 'when it drained or left',
    PRIMARY KEY (session_id)
)COMMENT='sessions of workers: who holds the leases';
CREATE INDEX ix_taskmq_sessions_environment ON taskmq_sessions (environment_id, last_seen_at);
CREATE INDEX ix_taskmq_sessions_seen ON taskmq_sessions (last_seen_at);
CREATE TABLE taskmq_cancels (
    task_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'task that runs',
    requested_at BIGINT NOT NULL COMMENT 'when',
    reason TEXT COLLATE utf8mb4_bin COMMENT 'of who asked',
    PRIMARY KEY (task_id)
)COMMENT='when and why running tasks were asked to stop';
INSERT INTO taskmq_migrations (version, name, applied_at) VALUES (3, 'sessions of workers, requests to cancel', 1750000000000000);
