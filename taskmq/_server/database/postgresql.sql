-- Written by `make schema` from taskmq/_server/database/tables.py, which says more about the tables.

CREATE TABLE IF NOT EXISTS taskmq_migrations (
    version INTEGER NOT NULL,
    name VARCHAR(128) NOT NULL,
    applied_at BIGINT NOT NULL,
    PRIMARY KEY (version)
);
COMMENT ON TABLE taskmq_migrations IS 'migrations that were applied to this database';
COMMENT ON COLUMN taskmq_migrations.version IS 'number of the migration';
COMMENT ON COLUMN taskmq_migrations.name IS 'description of the migration';
COMMENT ON COLUMN taskmq_migrations.applied_at IS 'when it was applied';

CREATE TABLE IF NOT EXISTS taskmq_applications (
    application_id VARCHAR(32) COLLATE "C" NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    created_at BIGINT NOT NULL,
    PRIMARY KEY (application_id),
    CONSTRAINT uq_taskmq_applications_name UNIQUE (name)
);
COMMENT ON TABLE taskmq_applications IS 'applications: the unit of fairness and quotas';
COMMENT ON COLUMN taskmq_applications.application_id IS 'id';
COMMENT ON COLUMN taskmq_applications.name IS 'display name';
COMMENT ON COLUMN taskmq_applications.created_at IS 'when the row was created';

CREATE TABLE IF NOT EXISTS taskmq_namespaces (
    namespace_id VARCHAR(32) COLLATE "C" NOT NULL,
    application_id VARCHAR(32) COLLATE "C" NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    created_at BIGINT NOT NULL,
    PRIMARY KEY (namespace_id),
    CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name)
);
COMMENT ON TABLE taskmq_namespaces IS 'namespaces of applications';
COMMENT ON COLUMN taskmq_namespaces.namespace_id IS 'id';
COMMENT ON COLUMN taskmq_namespaces.application_id IS 'owning application';
COMMENT ON COLUMN taskmq_namespaces.name IS 'display name';
COMMENT ON COLUMN taskmq_namespaces.created_at IS 'when the row was created';

CREATE TABLE IF NOT EXISTS taskmq_environments (
    environment_id VARCHAR(32) COLLATE "C" NOT NULL,
    namespace_id VARCHAR(32) COLLATE "C" NOT NULL,
    name VARCHAR(128) COLLATE "C" NOT NULL,
    created_at BIGINT NOT NULL,
    PRIMARY KEY (environment_id),
    CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name)
);
COMMENT ON TABLE taskmq_environments IS 'environments of namespaces, each with separate queues and tasks';
COMMENT ON COLUMN taskmq_environments.environment_id IS 'id, and the namespace of the store';
COMMENT ON COLUMN taskmq_environments.namespace_id IS 'parent in the tenant hierarchy';
COMMENT ON COLUMN taskmq_environments.name IS 'display name';
COMMENT ON COLUMN taskmq_environments.created_at IS 'when the row was created';

CREATE TABLE IF NOT EXISTS taskmq_server_queues (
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
COMMENT ON COLUMN taskmq_server_queues.environment_id IS 'parent in the tenant hierarchy';
COMMENT ON COLUMN taskmq_server_queues.name IS 'display name';
COMMENT ON COLUMN taskmq_server_queues.alias IS 'name; NULL once the queue is deleted';
COMMENT ON COLUMN taskmq_server_queues.settings IS 'settings in the API''s form, JSON';
COMMENT ON COLUMN taskmq_server_queues.revision IS 'grows with every change';
COMMENT ON COLUMN taskmq_server_queues.applied IS 'revision that the store''s queue has';
COMMENT ON COLUMN taskmq_server_queues.created_at IS 'when the row was created';
COMMENT ON COLUMN taskmq_server_queues.deleted_at IS 'deletion time';

CREATE TABLE IF NOT EXISTS taskmq_tokens (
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
COMMENT ON TABLE taskmq_tokens IS 'credentials; the secret itself is not stored';
COMMENT ON COLUMN taskmq_tokens.token_id IS 'public part of the token';
COMMENT ON COLUMN taskmq_tokens.environment_id IS 'the only environment that the token can access';
COMMENT ON COLUMN taskmq_tokens.name IS 'purpose';
COMMENT ON COLUMN taskmq_tokens.secret_sha256 IS 'SHA-256 of the secret part';
COMMENT ON COLUMN taskmq_tokens.scopes IS 'scopes and their queues, JSON';
COMMENT ON COLUMN taskmq_tokens.created_at IS 'when the row was created';
COMMENT ON COLUMN taskmq_tokens.expires_at IS 'expiry; NULL: never';
COMMENT ON COLUMN taskmq_tokens.revoked_at IS 'when it was revoked';

CREATE TABLE IF NOT EXISTS taskmq_secrets (
    name VARCHAR(64) COLLATE "C" NOT NULL,
    value VARCHAR(128) COLLATE "C" NOT NULL,
    PRIMARY KEY (name)
);
COMMENT ON TABLE taskmq_secrets IS 'secrets shared by the servers of this database';
COMMENT ON COLUMN taskmq_secrets.name IS 'purpose';
COMMENT ON COLUMN taskmq_secrets.value IS 'hex';

CREATE TABLE IF NOT EXISTS taskmq_audit (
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
COMMENT ON COLUMN taskmq_audit.at IS 'time of the action';
COMMENT ON COLUMN taskmq_audit.environment_id IS 'environment of the action';
COMMENT ON COLUMN taskmq_audit.actor IS 'token id, or the command line';
COMMENT ON COLUMN taskmq_audit.action IS 'what was done';
COMMENT ON COLUMN taskmq_audit.subject IS 'object of the action';
COMMENT ON COLUMN taskmq_audit.detail IS 'JSON';

CREATE TABLE IF NOT EXISTS taskmq_sessions (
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
COMMENT ON TABLE taskmq_sessions IS 'worker sessions, which hold the leases';
COMMENT ON COLUMN taskmq_sessions.session_id IS 'id, and the worker of the tasks it holds';
COMMENT ON COLUMN taskmq_sessions.environment_id IS 'the worker''s environment';
COMMENT ON COLUMN taskmq_sessions.worker_id IS 'name chosen by the worker';
COMMENT ON COLUMN taskmq_sessions.node IS 'server that it is connected to';
COMMENT ON COLUMN taskmq_sessions.info IS 'capabilities, capacity, sdk, JSON';
COMMENT ON COLUMN taskmq_sessions.connected_at IS 'first connection';
COMMENT ON COLUMN taskmq_sessions.last_seen_at IS 'last message, to a few seconds';
COMMENT ON COLUMN taskmq_sessions.ended_at IS 'when it drained or left';
CREATE INDEX IF NOT EXISTS ix_taskmq_sessions_environment ON taskmq_sessions (environment_id, last_seen_at);
CREATE INDEX IF NOT EXISTS ix_taskmq_sessions_seen ON taskmq_sessions (last_seen_at);

CREATE TABLE IF NOT EXISTS taskmq_cancels (
    task_id VARCHAR(32) COLLATE "C" NOT NULL,
    requested_at BIGINT NOT NULL,
    reason TEXT,
    PRIMARY KEY (task_id)
);
COMMENT ON TABLE taskmq_cancels IS 'when and why running tasks were asked to stop';
COMMENT ON COLUMN taskmq_cancels.task_id IS 'task that runs';
COMMENT ON COLUMN taskmq_cancels.requested_at IS 'when it was requested';
COMMENT ON COLUMN taskmq_cancels.reason IS 'reason given by the caller';

CREATE TABLE IF NOT EXISTS taskmq_push_targets (
    queue_id VARCHAR(32) COLLATE "C" NOT NULL,
    environment_id VARCHAR(32) COLLATE "C" NOT NULL,
    settings TEXT NOT NULL,
    secrets TEXT NOT NULL,
    trouble TEXT,
    created_at BIGINT NOT NULL,
    PRIMARY KEY (queue_id)
);
COMMENT ON TABLE taskmq_push_targets IS 'URLs to which servers deliver the tasks of queues';
COMMENT ON COLUMN taskmq_push_targets.queue_id IS 'queue whose tasks are pushed';
COMMENT ON COLUMN taskmq_push_targets.environment_id IS 'the queue''s environment';
COMMENT ON COLUMN taskmq_push_targets.settings IS 'URL and limits, JSON';
COMMENT ON COLUMN taskmq_push_targets.secrets IS 'signing secrets and their expiry, JSON';
COMMENT ON COLUMN taskmq_push_targets.trouble IS 'why and until when deliveries are suspended, JSON; NULL: healthy';
COMMENT ON COLUMN taskmq_push_targets.created_at IS 'when the row was created';

CREATE TABLE IF NOT EXISTS taskmq_quotas (
    application_id VARCHAR(32) COLLATE "C" NOT NULL,
    name VARCHAR(32) COLLATE "C" NOT NULL,
    most INTEGER,
    per_us BIGINT,
    burst INTEGER,
    booked BIGINT NOT NULL,
    revision INTEGER NOT NULL,
    PRIMARY KEY (application_id, name)
);
COMMENT ON TABLE taskmq_quotas IS 'quotas of applications; a row is locked while usage is added (operations/quotas.py)';
COMMENT ON COLUMN taskmq_quotas.application_id IS 'application that the quota applies to';
COMMENT ON COLUMN taskmq_quotas.name IS 'max_queued, start_rate and so on';
COMMENT ON COLUMN taskmq_quotas.most IS 'the maximum, for a rate in each per_us; NULL: no quota';
COMMENT ON COLUMN taskmq_quotas.per_us IS 'microseconds of a rate';
COMMENT ON COLUMN taskmq_quotas.burst IS 'burst size of a rate';
COMMENT ON COLUMN taskmq_quotas.booked IS 'a rate''s tokens are booked until this time (_rules/key_rate.py)';
COMMENT ON COLUMN taskmq_quotas.revision IS 'increases with every change of the quotas';
ALTER TABLE taskmq_quotas SET (fillfactor=20, autovacuum_vacuum_threshold=200, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_cost_delay=0);

CREATE TABLE IF NOT EXISTS taskmq_connections (
    connection_id VARCHAR(32) COLLATE "C" NOT NULL,
    application_id VARCHAR(32) COLLATE "C" NOT NULL,
    seen_at BIGINT NOT NULL,
    PRIMARY KEY (connection_id)
);
COMMENT ON TABLE taskmq_connections IS 'open connections of workers to all servers';
COMMENT ON COLUMN taskmq_connections.connection_id IS 'id';
COMMENT ON COLUMN taskmq_connections.application_id IS 'the worker''s application';
COMMENT ON COLUMN taskmq_connections.seen_at IS 'when it was last open, to a few seconds';
CREATE INDEX IF NOT EXISTS ix_taskmq_connections_application ON taskmq_connections (application_id);
