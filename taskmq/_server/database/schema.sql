-- The server's tables, in the format of _stores/sql/schema/scripts.py. Every column needs a comment.

CREATE TABLE IF NOT EXISTS taskmq_migrations (  -- migrations that were applied to this database
    version INTEGER NOT NULL,  -- number of the migration
    name VARCHAR(128) NOT NULL,  -- description of the migration
    applied_at BIGINT NOT NULL,  -- when it was applied
    PRIMARY KEY (version),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_applications (  -- applications: the unit of fairness and quotas
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- id
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL,  -- display name
    created_at BIGINT NOT NULL,  -- when the row was created
    PRIMARY KEY (application_id),
    CONSTRAINT uq_taskmq_applications_name UNIQUE (name),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_namespaces (  -- namespaces of applications
    namespace_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- id
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- owning application
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL,  -- display name
    created_at BIGINT NOT NULL,  -- when the row was created
    PRIMARY KEY (namespace_id),
    CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_environments (  -- environments of namespaces, each with separate queues and tasks
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- id, and the namespace of the store
    namespace_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- parent in the tenant hierarchy
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL,  -- display name
    created_at BIGINT NOT NULL,  -- when the row was created
    PRIMARY KEY (environment_id),
    CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_server_queues (  -- queues of environments, as the API names them
    queue_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- id, and the name of the store's queue
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- parent in the tenant hierarchy
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL,  -- display name
    alias VARCHAR(128) COLLATE utf8mb4_bin,  -- name; NULL once the queue is deleted
    settings TEXT COLLATE utf8mb4_bin NOT NULL,  -- settings in the API's form, JSON
    revision INTEGER NOT NULL,  -- grows with every change
    applied INTEGER NOT NULL,  -- revision that the store's queue has
    created_at BIGINT NOT NULL,  -- when the row was created
    deleted_at BIGINT,  -- deletion time
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_server_queues_alias UNIQUE (environment_id, alias),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_tokens (  -- credentials; the secret itself is not stored
    token_id VARCHAR(16) COLLATE utf8mb4_bin NOT NULL,  -- public part of the token
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- the only environment that the token can access
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL,  -- purpose
    secret_sha256 VARCHAR(64) COLLATE utf8mb4_bin NOT NULL,  -- SHA-256 of the secret part
    scopes TEXT COLLATE utf8mb4_bin NOT NULL,  -- scopes and their queues, JSON
    created_at BIGINT NOT NULL,  -- when the row was created
    expires_at BIGINT,  -- expiry; NULL: never
    revoked_at BIGINT,  -- when it was revoked
    PRIMARY KEY (token_id),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_secrets (  -- secrets shared by the servers of this database
    name VARCHAR(64) COLLATE utf8mb4_bin NOT NULL,  -- purpose
    value VARCHAR(128) COLLATE utf8mb4_bin NOT NULL,  -- hex
    PRIMARY KEY (name),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_audit (  -- changes by operators
    audit_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- id, in order of time
    at BIGINT NOT NULL,  -- time of the action
    environment_id VARCHAR(32) COLLATE utf8mb4_bin,  -- environment of the action
    actor VARCHAR(64) COLLATE utf8mb4_bin NOT NULL,  -- token id, or the command line
    action VARCHAR(64) COLLATE utf8mb4_bin NOT NULL,  -- what was done
    subject VARCHAR(128) COLLATE utf8mb4_bin NOT NULL,  -- object of the action
    detail TEXT COLLATE utf8mb4_bin,  -- JSON
    PRIMARY KEY (audit_id),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_sessions (  -- worker sessions, which hold the leases
    session_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- id, and the worker of the tasks it holds
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- the worker's environment
    worker_id VARCHAR(128) COLLATE utf8mb4_bin NOT NULL,  -- name chosen by the worker
    node VARCHAR(128) COLLATE utf8mb4_bin NOT NULL,  -- server that it is connected to
    info TEXT COLLATE utf8mb4_bin NOT NULL,  -- capabilities, capacity, sdk, JSON
    connected_at BIGINT NOT NULL,  -- first connection
    last_seen_at BIGINT NOT NULL,  -- last message, to a few seconds
    ended_at BIGINT,  -- when it drained or left
    PRIMARY KEY (session_id),
    /* mysql */ INDEX ix_taskmq_sessions_environment (environment_id, last_seen_at),
    /* mysql */ INDEX ix_taskmq_sessions_seen (last_seen_at),
) STRICT;
/* sqlite postgresql */ CREATE INDEX IF NOT EXISTS ix_taskmq_sessions_environment ON taskmq_sessions (environment_id, last_seen_at);
/* sqlite postgresql */ CREATE INDEX IF NOT EXISTS ix_taskmq_sessions_seen ON taskmq_sessions (last_seen_at);

CREATE TABLE IF NOT EXISTS taskmq_cancels (  -- when and why running tasks were asked to stop
    task_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- task that runs
    requested_at BIGINT NOT NULL,  -- when it was requested
    reason TEXT COLLATE utf8mb4_bin,  -- reason given by the caller
    PRIMARY KEY (task_id),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_push_targets (  -- URLs to which servers deliver the tasks of queues
    queue_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- queue whose tasks are pushed
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- the queue's environment
    settings TEXT COLLATE utf8mb4_bin NOT NULL,  -- URL and limits, JSON
    secrets TEXT COLLATE utf8mb4_bin NOT NULL,  -- signing secrets and their expiry, JSON
    trouble TEXT COLLATE utf8mb4_bin,  -- why and until when deliveries are suspended, JSON; NULL: healthy
    created_at BIGINT NOT NULL,  -- when the row was created
    PRIMARY KEY (queue_id),
) STRICT;

CREATE TABLE IF NOT EXISTS taskmq_quotas (  -- quotas of applications; a row is locked while usage is added (operations/quotas.py)
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- application that the quota applies to
    name VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- max_queued, start_rate and so on
    most INTEGER,  -- the maximum, for a rate in each per_us; NULL: no quota
    per_us BIGINT,  -- microseconds of a rate
    burst INTEGER,  -- burst size of a rate
    booked BIGINT NOT NULL,  -- a rate's tokens are booked until this time (_rules/key_rate.py)
    revision INTEGER NOT NULL,  -- increases with every change of the quotas
    PRIMARY KEY (application_id, name),
) STRICT;
/* postgresql */ ALTER TABLE taskmq_quotas SET (fillfactor=20, autovacuum_vacuum_threshold=200, autovacuum_vacuum_scale_factor=0, autovacuum_vacuum_cost_delay=0);

CREATE TABLE IF NOT EXISTS taskmq_connections (  -- open connections of workers to all servers
    connection_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- id
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL,  -- the worker's application
    seen_at BIGINT NOT NULL,  -- when it was last open, to a few seconds
    PRIMARY KEY (connection_id),
    /* mysql */ INDEX ix_taskmq_connections_application (application_id),
) STRICT;
/* sqlite postgresql */ CREATE INDEX IF NOT EXISTS ix_taskmq_connections_application ON taskmq_connections (application_id);
