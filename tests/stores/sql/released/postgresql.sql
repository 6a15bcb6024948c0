CREATE TABLE taskmq_migrations (
    version INTEGER NOT NULL,
    name VARCHAR(128) NOT NULL,
    applied_at BIGINT NOT NULL,
    PRIMARY KEY (version)
);
COMMENT ON TABLE taskmq_migrations IS 'migrations that were applied to this database';
COMMENT ON COLUMN taskmq_migrations.version IS 'number of the migration';
COMMENT ON COLUMN taskmq_migrations.name IS 'what it brings';
COMMENT ON COLUMN taskmq_migrations.applied_at IS 'when';
CREATE SEQUENCE taskmq_seq;
CREATE SEQUENCE taskmq_flow_seq START WITH 2305843009213693953;
CREATE TABLE taskmq_count_deltas (
    handler_id INTEGER NOT NULL,
    kind SMALLINT NOT NULL,
    priority SMALLINT NOT NULL,
    slot SMALLINT NOT NULL,
    n BIGINT NOT NULL,
    PRIMARY KEY (handler_id, kind, priority, slot)
);
COMMENT ON TABLE taskmq_count_deltas IS 'to be added to taskmq_counts: what was written without the lock of a queue';
COMMENT ON COLUMN taskmq_count_deltas.kind IS 'see codes.py';
COMMENT ON COLUMN taskmq_count_deltas.slot IS 'so that writers do not meet';
ALTER TABLE taskmq_count_deltas SET (fillfactor=20, autovacuum_vacuum_threshold=200, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_cost_delay=0);
CREATE TABLE taskmq_counts (
    handler_id INTEGER NOT NULL,
    kind SMALLINT NOT NULL,
    priority SMALLINT NOT NULL,
    n BIGINT NOT NULL,
    PRIMARY KEY (handler_id, kind, priority)
);
COMMENT ON TABLE taskmq_counts IS 'how many tasks there are, so that nobody counts them';
COMMENT ON COLUMN taskmq_counts.kind IS 'see codes.py';
ALTER TABLE taskmq_counts SET (fillfactor=20, autovacuum_vacuum_threshold=200, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_cost_delay=0);
CREATE TABLE taskmq_flows (
    flow_id BIGINT NOT NULL,
    queue_id INTEGER NOT NULL,
    code VARCHAR(255) COLLATE "C" NOT NULL,
    weight INTEGER DEFAULT '1' NOT NULL,
    tag BIGINT DEFAULT '0' NOT NULL,
    h1 BIGINT,
    h2 BIGINT,
    hseq BIGINT,
    hhandler INTEGER,
    k2 BIGINT,
    k3 BIGINT,
    elig SMALLINT DEFAULT '0' NOT NULL,
    n_run INTEGER DEFAULT '0' NOT NULL,
    n_wait INTEGER DEFAULT '0' NOT NULL,
    max_running INTEGER,
    p1 BIGINT,
    p2 BIGINT,
    pseq BIGINT,
    blocked_until BIGINT,
    blocked_seq BIGINT,
    held_by VARCHAR(32) COLLATE "C",
    paused SMALLINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (flow_id),
    CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code)
);
COMMENT ON TABLE taskmq_flows IS 'partitions with something in line, running, retrying or blocked';
COMMENT ON COLUMN taskmq_flows.flow_id IS 'seq of the task that gave birth to it';
COMMENT ON COLUMN taskmq_flows.code IS 'partition code; ordered when it starts with !';
COMMENT ON COLUMN taskmq_flows.tag IS 'virtual tag: the smallest goes next';
COMMENT ON COLUMN taskmq_flows.h1 IS 'sort key of the first task in line';
COMMENT ON COLUMN taskmq_flows.h2 IS 'sort key, second part';
COMMENT ON COLUMN taskmq_flows.hseq IS 'sort key, third part: seq';
COMMENT ON COLUMN taskmq_flows.hhandler IS 'its handler_id';
COMMENT ON COLUMN taskmq_flows.k2 IS 'order of turns after h1: tag, or h2 in an aging queue';
COMMENT ON COLUMN taskmq_flows.k3 IS 'order of turns, third part';
COMMENT ON COLUMN taskmq_flows.elig IS 'its head may be claimed now';
COMMENT ON COLUMN taskmq_flows.n_run IS 'its tasks in workers'' hands';
COMMENT ON COLUMN taskmq_flows.n_wait IS 'its tasks that wait outside the line: for a retry, or parked';
COMMENT ON COLUMN taskmq_flows.max_running IS 'most of its tasks in workers'' hands; NULL: no limit';
COMMENT ON COLUMN taskmq_flows.p1 IS 'sort key of the first parked task of an ordered partition: nothing behind it may start';
COMMENT ON COLUMN taskmq_flows.p2 IS 'sort key, second part';
COMMENT ON COLUMN taskmq_flows.pseq IS 'sort key, third part: seq';
COMMENT ON COLUMN taskmq_flows.blocked_until IS 'nothing of it starts before';
COMMENT ON COLUMN taskmq_flows.blocked_seq IS 'seq of the task that blocked it';
COMMENT ON COLUMN taskmq_flows.held_by IS 'the dead task that stops it';
COMMENT ON COLUMN taskmq_flows.paused IS 'an operator stopped it';
CREATE INDEX ix_taskmq_flows_due ON taskmq_flows (queue_id, blocked_until, blocked_seq) WHERE blocked_until IS NOT NULL;
CREATE INDEX ix_taskmq_flows_of_handler ON taskmq_flows (hhandler, h1, k2, k3, code) WHERE elig=1;
CREATE INDEX ix_taskmq_flows_turn ON taskmq_flows (queue_id, h1, k2, k3, code) WHERE elig=1;
ALTER TABLE taskmq_flows SET (fillfactor=70, autovacuum_vacuum_threshold=2000, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_cost_delay=0);
CREATE TABLE taskmq_handlers (
    handler_id SERIAL NOT NULL,
    queue_id INTEGER NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    version VARCHAR(64) COLLATE "C" NOT NULL,
    keyed SMALLINT DEFAULT '0' NOT NULL,
    PRIMARY KEY (handler_id),
    CONSTRAINT uq_taskmq_handlers_name UNIQUE (queue_id, name, version, keyed)
);
COMMENT ON TABLE taskmq_handlers IS 'what a claim must be able to run, for each queue';
COMMENT ON COLUMN taskmq_handlers.handler_id IS 'small number that tasks carry';
COMMENT ON COLUMN taskmq_handlers.keyed IS 'its tasks have a concurrency limit: one that has none counts as another handler';
CREATE TABLE taskmq_history (
    id VARCHAR(32) COLLATE "C" NOT NULL,
    queue_id INTEGER NOT NULL,
    state SMALLINT NOT NULL,
    seq BIGINT NOT NULL,
    priority SMALLINT NOT NULL,
    aging_us BIGINT NOT NULL,
    available_at BIGINT NOT NULL,
    code VARCHAR(255) COLLATE "C",
    pweight INTEGER,
    pmax INTEGER,
    epoch INTEGER NOT NULL,
    attempts INTEGER NOT NULL,
    max_attempts INTEGER NOT NULL,
    replays INTEGER NOT NULL,
    created_at BIGINT NOT NULL,
    started_at BIGINT,
    worker VARCHAR(128) COLLATE "C",
    finished_at BIGINT NOT NULL,
    delete_at BIGINT NOT NULL,
    retention BIGINT,
    handler VARCHAR(128) COLLATE "C" NOT NULL,
    handler_id INTEGER NOT NULL,
    version VARCHAR(64) COLLATE "C",
    limit_key VARCHAR(512) COLLATE "C",
    limit_n INTEGER,
    progress TEXT,
    idem_key VARCHAR(512) COLLATE "C",
    digest VARCHAR(32) COLLATE "C",
    key_mode SMALLINT DEFAULT '0' NOT NULL,
    tags TEXT,
    attempt_log TEXT,
    reason VARCHAR(128) COLLATE "C",
    error TEXT,
    traceback TEXT,
    result TEXT,
    body TEXT NOT NULL,
    PRIMARY KEY (id)
);
COMMENT ON TABLE taskmq_history IS 'ended tasks until their retention is over';
COMMENT ON COLUMN taskmq_history.state IS '4 succeeded, 5 failed, 6 cancelled, 7 expired';
COMMENT ON COLUMN taskmq_history.started_at IS 'start of the execution that ended it';
COMMENT ON COLUMN taskmq_history.worker IS 'who ran it';
COMMENT ON COLUMN taskmq_history.delete_at IS 'end of its retention';
COMMENT ON COLUMN taskmq_history.retention IS 'as in tasks';
COMMENT ON COLUMN taskmq_history.key_mode IS 'as in tasks';
COMMENT ON COLUMN taskmq_history.reason IS 'why it is dead';
COMMENT ON COLUMN taskmq_history.result IS 'JSON';
CREATE INDEX ix_taskmq_history_dead ON taskmq_history (queue_id, id) WHERE state=5;
CREATE INDEX ix_taskmq_history_delete ON taskmq_history (delete_at);
ALTER TABLE taskmq_history SET (autovacuum_vacuum_scale_factor=0.02);
CREATE TABLE taskmq_keys (
    queue_id INTEGER NOT NULL,
    idem_key VARCHAR(512) COLLATE "C" NOT NULL,
    task_id VARCHAR(32) COLLATE "C" NOT NULL,
    digest VARCHAR(32) COLLATE "C" NOT NULL,
    expires_at BIGINT,
    PRIMARY KEY (queue_id, idem_key)
);
COMMENT ON TABLE taskmq_keys IS 'idempotency keys';
COMMENT ON COLUMN taskmq_keys.digest IS 'hash of the content';
COMMENT ON COLUMN taskmq_keys.expires_at IS 'end of its own life; NULL: lives with the task''s record';
CREATE INDEX ix_taskmq_keys_expiry ON taskmq_keys (expires_at) WHERE expires_at IS NOT NULL;
CREATE TABLE taskmq_limits (
    namespace VARCHAR(64) COLLATE "C" NOT NULL,
    limit_key VARCHAR(512) COLLATE "C" NOT NULL,
    running INTEGER NOT NULL,
    PRIMARY KEY (namespace, limit_key)
);
COMMENT ON TABLE taskmq_limits IS 'concurrency limits with tasks running or parked';
COMMENT ON COLUMN taskmq_limits.running IS 'its tasks in workers'' hands';
CREATE TABLE taskmq_locks (
    name VARCHAR(128) COLLATE "C" NOT NULL,
    owner VARCHAR(128) COLLATE "C" NOT NULL,
    expires_at BIGINT NOT NULL,
    PRIMARY KEY (name)
);
COMMENT ON TABLE taskmq_locks IS 'named leases';
CREATE TABLE taskmq_parked (
    namespace VARCHAR(64) COLLATE "C" NOT NULL,
    limit_key VARCHAR(512) COLLATE "C" NOT NULL,
    handler_id INTEGER NOT NULL,
    n INTEGER NOT NULL,
    parked INTEGER NOT NULL,
    owed INTEGER NOT NULL,
    v BIGINT NOT NULL,
    j BIGINT NOT NULL,
    PRIMARY KEY (namespace, limit_key, handler_id, n)
);
COMMENT ON TABLE taskmq_parked IS 'parked tasks by key, handler of a queue and limit (policy/limits.py)';
COMMENT ON COLUMN taskmq_parked.n IS 'the limit that these tasks have';
COMMENT ON COLUMN taskmq_parked.parked IS 'how many tasks are parked';
COMMENT ON COLUMN taskmq_parked.owed IS 'how many of them are to return to their lines';
COMMENT ON COLUMN taskmq_parked.v IS 'virtual time of the turns between their partitions';
COMMENT ON COLUMN taskmq_parked.j IS 'join counter of their partitions';
CREATE INDEX ix_taskmq_parked_owed ON taskmq_parked (handler_id) WHERE owed>0;
CREATE TABLE taskmq_queues (
    queue_id SERIAL NOT NULL,
    namespace VARCHAR(64) COLLATE "C" NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    aging_us BIGINT DEFAULT '0' NOT NULL,
    weight DOUBLE PRECISION DEFAULT '1' NOT NULL,
    served DOUBLE PRECISION DEFAULT '0' NOT NULL,
    v BIGINT DEFAULT '0' NOT NULL,
    j BIGINT DEFAULT '0' NOT NULL,
    utag BIGINT DEFAULT '0' NOT NULL,
    ulive SMALLINT DEFAULT '0' NOT NULL,
    flows INTEGER DEFAULT '0' NOT NULL,
    paused SMALLINT DEFAULT '0' NOT NULL,
    max_running INTEGER,
    max_queued INTEGER,
    rate TEXT,
    level BIGINT,
    level_at BIGINT DEFAULT '0' NOT NULL,
    open_at BIGINT,
    limited SMALLINT DEFAULT '0' NOT NULL,
    hold SMALLINT DEFAULT '0' NOT NULL,
    lease_us BIGINT,
    config TEXT,
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name)
);
COMMENT ON TABLE taskmq_queues IS 'queues: settings, service and virtual time';
COMMENT ON COLUMN taskmq_queues.queue_id IS 'small number that tasks carry';
COMMENT ON COLUMN taskmq_queues.namespace IS 'tenant of the server, prefix of the library';
COMMENT ON COLUMN taskmq_queues.aging_us IS 'worth of a priority level; 0: strict order';
COMMENT ON COLUMN taskmq_queues.weight IS 'share among queues of one band';
COMMENT ON COLUMN taskmq_queues.served IS 'tasks claimed, as the clamp left it';
COMMENT ON COLUMN taskmq_queues.v IS 'virtual time of the turns between flows';
COMMENT ON COLUMN taskmq_queues.j IS 'join counter of the flows';
COMMENT ON COLUMN taskmq_queues.utag IS 'tag of the unpartitioned flow';
COMMENT ON COLUMN taskmq_queues.ulive IS 'the unpartitioned flow has joined';
COMMENT ON COLUMN taskmq_queues.flows IS 'its rows in taskmq_flows';
COMMENT ON COLUMN taskmq_queues.paused IS 'nothing is claimed';
COMMENT ON COLUMN taskmq_queues.max_running IS 'most tasks in workers'' hands; NULL: no limit';
COMMENT ON COLUMN taskmq_queues.max_queued IS 'most tasks that wait or are due later; NULL: no limit';
COMMENT ON COLUMN taskmq_queues.rate IS 'count, microseconds, burst as JSON; NULL: no rate';
COMMENT ON COLUMN taskmq_queues.level IS 'of the rate''s bucket at level_at; NULL: full';
COMMENT ON COLUMN taskmq_queues.level_at IS 'when the level was taken';
COMMENT ON COLUMN taskmq_queues.open_at IS 'when the rate lets the next task start; NULL: now';
COMMENT ON COLUMN taskmq_queues.limited IS 'it has seen a task with a concurrency limit';
COMMENT ON COLUMN taskmq_queues.hold IS 'a dead task stops its ordered partition';
COMMENT ON COLUMN taskmq_queues.lease_us IS 'lease of a delivery; NULL: the worker''s';
COMMENT ON COLUMN taskmq_queues.config IS 'settings as configured, JSON; NULL: never configured';
ALTER TABLE taskmq_queues SET (fillfactor=20, autovacuum_vacuum_threshold=200, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_cost_delay=0);
CREATE TABLE taskmq_schema (
    version INTEGER NOT NULL,
    PRIMARY KEY (version)
);
COMMENT ON TABLE taskmq_schema IS 'which schema this database has';
CREATE TABLE taskmq_tasks (
    seq BIGSERIAL NOT NULL,
    id VARCHAR(32) COLLATE "C" NOT NULL,
    queue_id INTEGER NOT NULL,
    state SMALLINT NOT NULL,
    lane BIGINT,
    priority SMALLINT DEFAULT '0' NOT NULL,
    aging_us BIGINT DEFAULT '0' NOT NULL,
    available_at BIGINT NOT NULL,
    dispatch_at BIGINT GENERATED ALWAYS AS (available_at - priority * aging_us) STORED,
    s1 BIGINT GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN available_at - priority * aging_us ELSE 9 - priority END) STORED,
    s2 SMALLINT GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN priority ELSE 0 END) STORED,
    due_at BIGINT,
    retry_at BIGINT,
    code VARCHAR(255) COLLATE "C",
    pweight INTEGER,
    pmax INTEGER,
    epoch INTEGER DEFAULT '0' NOT NULL,
    attempts INTEGER DEFAULT '0' NOT NULL,
    max_attempts INTEGER NOT NULL,
    blamed INTEGER DEFAULT '0' NOT NULL,
    expiries INTEGER DEFAULT '0' NOT NULL,
    batch BIGINT,
    position INTEGER,
    run_lane BIGINT,
    started SMALLINT DEFAULT '0' NOT NULL,
    started_at BIGINT,
    worker VARCHAR(128) COLLATE "C",
    cancel_requested SMALLINT DEFAULT '0' NOT NULL,
    replays INTEGER DEFAULT '0' NOT NULL,
    created_at BIGINT NOT NULL,
    expires_at BIGINT,
    deadline_at BIGINT,
    retention BIGINT,
    handler VARCHAR(128) COLLATE "C" NOT NULL,
    handler_id INTEGER NOT NULL,
    version VARCHAR(64) COLLATE "C",
    limit_key VARCHAR(512) COLLATE "C",
    limit_n INTEGER,
    rtag BIGINT,
    progress TEXT,
    idem_key VARCHAR(512) COLLATE "C",
    digest VARCHAR(32) COLLATE "C",
    key_mode SMALLINT DEFAULT '0' NOT NULL,
    tags TEXT,
    attempt_log TEXT,
    body TEXT NOT NULL,
    PRIMARY KEY (seq),
    CONSTRAINT ck_taskmq_tasks_priority CHECK (priority BETWEEN 0 AND 9),
    CONSTRAINT ck_taskmq_tasks_state CHECK (state BETWEEN 0 AND 3)
);
COMMENT ON TABLE taskmq_tasks IS 'unfinished tasks';
COMMENT ON COLUMN taskmq_tasks.seq IS 'order of acceptance; never reused';
COMMENT ON COLUMN taskmq_tasks.id IS 'public id, UUIDv7';
COMMENT ON COLUMN taskmq_tasks.state IS '0 due later, 1 ready, 2 running, 3 parked';
COMMENT ON COLUMN taskmq_tasks.lane IS 'flow_id, minus handler_id when unpartitioned, NULL before the first due time';
COMMENT ON COLUMN taskmq_tasks.aging_us IS 'copied from the queue';
COMMENT ON COLUMN taskmq_tasks.available_at IS 'earliest start';
COMMENT ON COLUMN taskmq_tasks.dispatch_at IS 'order in an aging queue; equals available_at in a strict one';
COMMENT ON COLUMN taskmq_tasks.s1 IS 'order in line, first part';
COMMENT ON COLUMN taskmq_tasks.s2 IS 'order in line, second part';
COMMENT ON COLUMN taskmq_tasks.due_at IS 'state 0: when it falls due; state 2: end of the lease';
COMMENT ON COLUMN taskmq_tasks.retry_at IS 'end of the last retry''s or defer''s delay';
COMMENT ON COLUMN taskmq_tasks.code IS 'partition code';
COMMENT ON COLUMN taskmq_tasks.pweight IS 'partition weight that it brings along';
COMMENT ON COLUMN taskmq_tasks.pmax IS 'partition''s max_running that it brings along';
COMMENT ON COLUMN taskmq_tasks.epoch IS 'claims so far: the fencing token';
COMMENT ON COLUMN taskmq_tasks.attempts IS 'executions that were started and have ended';
COMMENT ON COLUMN taskmq_tasks.blamed IS 'leases that ended while it was taken for started';
COMMENT ON COLUMN taskmq_tasks.expiries IS 'leases that ended';
COMMENT ON COLUMN taskmq_tasks.batch IS 'the claim that took it; below 0: a reservation, minus its time';
COMMENT ON COLUMN taskmq_tasks.position IS 'its place in that claim';
COMMENT ON COLUMN taskmq_tasks.run_lane IS 'lane, while it is claimed in a run longer than one';
COMMENT ON COLUMN taskmq_tasks.started IS 'known to have been started in this epoch';
COMMENT ON COLUMN taskmq_tasks.started_at IS 'first known start of this epoch';
COMMENT ON COLUMN taskmq_tasks.cancel_requested IS 'end as CANCELLED unless it succeeds';
COMMENT ON COLUMN taskmq_tasks.replays IS 'times it came back from the dead letters';
COMMENT ON COLUMN taskmq_tasks.expires_at IS 'must be started before';
COMMENT ON COLUMN taskmq_tasks.deadline_at IS 'must be finished before';
COMMENT ON COLUMN taskmq_tasks.retention IS 'microseconds to keep the record once ended; NULL: the default of its end';
COMMENT ON COLUMN taskmq_tasks.version IS 'of the handler';
COMMENT ON COLUMN taskmq_tasks.limit_key IS 'its concurrency limit';
COMMENT ON COLUMN taskmq_tasks.limit_n IS 'most running tasks of that key';
COMMENT ON COLUMN taskmq_tasks.rtag IS 'turn of its return, once it was parked';
COMMENT ON COLUMN taskmq_tasks.progress IS 'what the running handler says of itself, JSON';
COMMENT ON COLUMN taskmq_tasks.idem_key IS 'idempotency key';
COMMENT ON COLUMN taskmq_tasks.digest IS 'hash of the content, where there is a key: a replay takes it again';
COMMENT ON COLUMN taskmq_tasks.key_mode IS '0: key lives as long as the record, 1: until the end, 2: by its own time';
COMMENT ON COLUMN taskmq_tasks.tags IS 'JSON array';
COMMENT ON COLUMN taskmq_tasks.attempt_log IS 'JSON array of failed attempts';
COMMENT ON COLUMN taskmq_tasks.body IS 'envelope: arguments and options, JSON';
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
ALTER TABLE taskmq_tasks SET (fillfactor=85, autovacuum_vacuum_threshold=10000, autovacuum_vacuum_insert_scale_factor=0.1, autovacuum_analyze_scale_factor=0.2, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_cost_delay=0);
CREATE TABLE taskmq_workers (
    namespace VARCHAR(64) COLLATE "C" NOT NULL,
    id VARCHAR(128) COLLATE "C" NOT NULL,
    info TEXT NOT NULL,
    expires_at BIGINT NOT NULL,
    PRIMARY KEY (namespace, id)
);
COMMENT ON TABLE taskmq_workers IS 'live workers';
COMMENT ON COLUMN taskmq_workers.info IS 'JSON';
INSERT INTO taskmq_schema(version) VALUES (2);
INSERT INTO taskmq_migrations (version, name, applied_at) VALUES (1, 'tasks, queues, partitions and history of the store', 1750000000000000);
CREATE TABLE taskmq_applications (
    application_id VARCHAR(32) COLLATE "C" NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    created_at BIGINT NOT NULL,
    PRIMARY KEY (application_id),
    CONSTRAINT uq_taskmq_applications_name UNIQUE (name)
);
COMMENT ON TABLE taskmq_applications IS 'who pays: the unit of fairness and quota';
COMMENT ON COLUMN taskmq_applications.application_id IS 'id';
COMMENT ON COLUMN taskmq_applications.name IS 'as users write it';
COMMENT ON COLUMN taskmq_applications.created_at IS 'when';
CREATE TABLE taskmq_namespaces (
    namespace_id VARCHAR(32) COLLATE "C" NOT NULL,
    application_id VARCHAR(32) COLLATE "C" NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    created_at BIGINT NOT NULL,
    PRIMARY KEY (namespace_id),
    CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name)
);
COMMENT ON TABLE taskmq_namespaces IS 'namespaces of applications';
COMMENT ON COLUMN taskmq_namespaces.namespace_id IS 'id';
COMMENT ON COLUMN taskmq_namespaces.application_id IS 'who owns it';
COMMENT ON COLUMN taskmq_namespaces.name IS 'as users write it';
COMMENT ON COLUMN taskmq_namespaces.created_at IS 'when';
CREATE TABLE taskmq_environments (
    environment_id VARCHAR(32) COLLATE "C" NOT NULL,
    namespace_id VARCHAR(32) COLLATE "C" NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    created_at BIGINT NOT NULL,
    PRIMARY KEY (environment_id),
    CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name)
);
COMMENT ON TABLE taskmq_environments IS 'environments of namespaces: each has queues and tasks of its own';
COMMENT ON COLUMN taskmq_environments.environment_id IS 'id, and the namespace of the store';
COMMENT ON COLUMN taskmq_environments.namespace_id IS 'where it belongs';
COMMENT ON COLUMN taskmq_environments.name IS 'as users write it';
COMMENT ON COLUMN taskmq_environments.created_at IS 'when';
CREATE TABLE taskmq_server_queues (
    queue_id VARCHAR(32) COLLATE "C" NOT NULL,
    environment_id VARCHAR(32) COLLATE "C" NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    alias VARCHAR(128) COLLATE "C",
    settings TEXT NOT NULL,
    revision INTEGER NOT NULL,
    applied INTEGER NOT NULL,
    created_at BIGINT NOT NULL,
    deleted_at BIGINT,
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_server_queues_alias UNIQUE (environment_id, alias)
);
COMMENT ON TABLE taskmq_server_queues IS 'queues of environments, as the API names them';
COMMENT ON COLUMN taskmq_server_queues.queue_id IS 'id, and the name of the store''s queue';
COMMENT ON COLUMN taskmq_server_queues.environment_id IS 'where it belongs';
COMMENT ON COLUMN taskmq_server_queues.name IS 'as users write it';
COMMENT ON COLUMN taskmq_server_queues.alias IS 'name while it lives; NULL once it is deleted';
COMMENT ON COLUMN taskmq_server_queues.settings IS 'as the API shows them, JSON';
COMMENT ON COLUMN taskmq_server_queues.revision IS 'grows with every change';
COMMENT ON COLUMN taskmq_server_queues.applied IS 'revision that the store''s queue has';
COMMENT ON COLUMN taskmq_server_queues.created_at IS 'when';
COMMENT ON COLUMN taskmq_server_queues.deleted_at IS 'when, if it is deleted';
CREATE TABLE taskmq_tokens (
    token_id VARCHAR(16) COLLATE "C" NOT NULL,
    environment_id VARCHAR(32) COLLATE "C" NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    secret_sha256 VARCHAR(64) COLLATE "C" NOT NULL,
    scopes TEXT NOT NULL,
    created_at BIGINT NOT NULL,
    expires_at BIGINT,
    revoked_at BIGINT,
    PRIMARY KEY (token_id)
);
COMMENT ON TABLE taskmq_tokens IS 'credentials; the secret itself is nowhere';
COMMENT ON COLUMN taskmq_tokens.token_id IS 'public part of the token';
COMMENT ON COLUMN taskmq_tokens.environment_id IS 'all that it opens';
COMMENT ON COLUMN taskmq_tokens.name IS 'what it is for';
COMMENT ON COLUMN taskmq_tokens.secret_sha256 IS 'of the secret part';
COMMENT ON COLUMN taskmq_tokens.scopes IS 'scopes and their queues, JSON';
COMMENT ON COLUMN taskmq_tokens.created_at IS 'when';
COMMENT ON COLUMN taskmq_tokens.expires_at IS 'when it ends; NULL: never';
COMMENT ON COLUMN taskmq_tokens.revoked_at IS 'when it was revoked';
CREATE TABLE taskmq_secrets (
    name VARCHAR(64) COLLATE "C" NOT NULL,
    value VARCHAR(128) COLLATE "C" NOT NULL,
    PRIMARY KEY (name)
);
COMMENT ON TABLE taskmq_secrets IS 'what the servers of one database share';
COMMENT ON COLUMN taskmq_secrets.name IS 'what it is for';
COMMENT ON COLUMN taskmq_secrets.value IS 'hex';
CREATE TABLE taskmq_audit (
    audit_id VARCHAR(32) COLLATE "C" NOT NULL,
    at BIGINT NOT NULL,
    environment_id VARCHAR(32) COLLATE "C",
    actor VARCHAR(64) COLLATE "C" NOT NULL,
    action VARCHAR(64) COLLATE "C" NOT NULL,
    subject VARCHAR(128) COLLATE "C" NOT NULL,
    detail TEXT,
    PRIMARY KEY (audit_id)
);
COMMENT ON TABLE taskmq_audit IS 'changes by operators';
COMMENT ON COLUMN taskmq_audit.audit_id IS 'id, in order of time';
COMMENT ON COLUMN taskmq_audit.at IS 'when';
COMMENT ON COLUMN taskmq_audit.environment_id IS 'where';
COMMENT ON COLUMN taskmq_audit.actor IS 'token id, or the command line';
COMMENT ON COLUMN taskmq_audit.action IS 'what was done';
COMMENT ON COLUMN taskmq_audit.subject IS 'to what';
COMMENT ON COLUMN taskmq_audit.detail IS 'JSON';
INSERT INTO taskmq_migrations (version, name, applied_at) VALUES (2, 'applications, namespaces, environments, queues, tokens and audit', 1750000000000000);
CREATE TABLE taskmq_sessions (
    session_id VARCHAR(32) COLLATE "C" NOT NULL,
    environment_id VARCHAR(32) COLLATE "C" NOT NULL,
    worker_id VARCHAR(128) COLLATE "C" NOT NULL,
    node VARCHAR(128) COLLATE "C" NOT NULL,
    info TEXT NOT NULL,
    connected_at BIGINT NOT NULL,
    last_seen_at BIGINT NOT NULL,
    ended_at BIGINT,
    PRIMARY KEY (session_id)
);
COMMENT ON TABLE taskmq_sessions IS 'sessions of workers: who holds the leases';
COMMENT ON COLUMN taskmq_sessions.session_id IS 'id, and the worker of the tasks it holds';
COMMENT ON COLUMN taskmq_sessions.environment_id IS 'where it works';
COMMENT ON COLUMN taskmq_sessions.worker_id IS 'as the worker calls itself';
COMMENT ON COLUMN taskmq_sessions.node IS 'server that it is connected to';
COMMENT ON COLUMN taskmq_sessions.info IS 'capabilities, capacity, sdk, JSON';
COMMENT ON COLUMN taskmq_sessions.connected_at IS 'first connection';
COMMENT ON COLUMN taskmq_sessions.last_seen_at IS 'last message, to a few seconds';
COMMENT ON COLUMN taskmq_sessions.ended_at IS 'when it drained or left';
CREATE INDEX ix_taskmq_sessions_environment ON taskmq_sessions (environment_id, last_seen_at);
CREATE INDEX ix_taskmq_sessions_seen ON taskmq_sessions (last_seen_at);
CREATE TABLE taskmq_cancels (
    task_id VARCHAR(32) COLLATE "C" NOT NULL,
    requested_at BIGINT NOT NULL,
    reason TEXT,
    PRIMARY KEY (task_id)
);
COMMENT ON TABLE taskmq_cancels IS 'when and why running tasks were asked to stop';
COMMENT ON COLUMN taskmq_cancels.task_id IS 'task that runs';
COMMENT ON COLUMN taskmq_cancels.requested_at IS 'when';
COMMENT ON COLUMN taskmq_cancels.reason IS 'of who asked';
INSERT INTO taskmq_migrations (version, name, applied_at) VALUES (3, 'sessions of workers, requests to cancel', 1750000000000000);
