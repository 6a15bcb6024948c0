-- Written by `make schema` from taskmq/_server/database/tables.py, which says more about the tables.

-- migrations that were applied to this database
CREATE TABLE IF NOT EXISTS taskmq_migrations (
    version INTEGER NOT NULL,  -- number of the migration
    name TEXT NOT NULL,  -- description of the migration
    applied_at INTEGER NOT NULL,  -- when it was applied
    PRIMARY KEY (version)
) STRICT;

-- applications: the unit of fairness and quotas
CREATE TABLE IF NOT EXISTS taskmq_applications (
    application_id TEXT NOT NULL,  -- id
    name TEXT NOT NULL,  -- display name
    created_at INTEGER NOT NULL,  -- when the row was created
    PRIMARY KEY (application_id),
    CONSTRAINT uq_taskmq_applications_name UNIQUE (name)
) STRICT;

-- namespaces of applications
CREATE TABLE IF NOT EXISTS taskmq_namespaces (
    namespace_id TEXT NOT NULL,  -- id
    application_id TEXT NOT NULL,  -- owning application
    name TEXT NOT NULL,  -- display name
    created_at INTEGER NOT NULL,  -- when the row was created
    PRIMARY KEY (namespace_id),
    CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name)
) STRICT;

-- environments of namespaces, each with separate queues and tasks
CREATE TABLE IF NOT EXISTS taskmq_environments (
    environment_id TEXT NOT NULL,  -- id, and the namespace of the store
    namespace_id TEXT NOT NULL,  -- parent in the tenant hierarchy
    name TEXT NOT NULL,  -- display name
    created_at INTEGER NOT NULL,  -- when the row was created
    PRIMARY KEY (environment_id),
    CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name)
) STRICT;

-- queues of environments, as the API names them
CREATE TABLE IF NOT EXISTS taskmq_server_queues (
    queue_id TEXT NOT NULL,  -- id, and the name of the store's queue
    environment_id TEXT NOT NULL,  -- parent in the tenant hierarchy
    name TEXT NOT NULL,  -- display name
    alias TEXT,  -- name; NULL once the queue is deleted
    settings TEXT NOT NULL,  -- settings in the API's form, JSON
    revision INTEGER NOT NULL,  -- grows with every change
    applied INTEGER NOT NULL,  -- revision that the store's queue has
    created_at INTEGER NOT NULL,  -- when the row was created
    deleted_at INTEGER,  -- deletion time
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_server_queues_alias UNIQUE (environment_id, alias)
) STRICT;

-- credentials; the secret itself is not stored
CREATE TABLE IF NOT EXISTS taskmq_tokens (
    token_id TEXT NOT NULL,  -- public part of the token
    environment_id TEXT NOT NULL,  -- the only environment that the token can access
    name TEXT NOT NULL,  -- purpose
    secret_sha256 TEXT NOT NULL,  -- SHA-256 of the secret part
    scopes TEXT NOT NULL,  -- scopes and their queues, JSON
    created_at INTEGER NOT NULL,  -- when the row was created
    expires_at INTEGER,  -- expiry; NULL: never
    revoked_at INTEGER,  -- when it was revoked
    PRIMARY KEY (token_id)
) STRICT;

-- secrets shared by the servers of this database
CREATE TABLE IF NOT EXISTS taskmq_secrets (
    name TEXT NOT NULL,  -- purpose
    value TEXT NOT NULL,  -- hex
    PRIMARY KEY (name)
) STRICT;

-- changes by operators
CREATE TABLE IF NOT EXISTS taskmq_audit (
    audit_id TEXT NOT NULL,  -- id, in order of time
    at INTEGER NOT NULL,  -- time of the action
    environment_id TEXT,  -- environment of the action
    actor TEXT NOT NULL,  -- token id, or the command line
    action TEXT NOT NULL,  -- what was done
    subject TEXT NOT NULL,  -- object of the action
    detail TEXT,  -- JSON
    PRIMARY KEY (audit_id)
) STRICT;

-- worker sessions, which hold the leases
CREATE TABLE IF NOT EXISTS taskmq_sessions (
    session_id TEXT NOT NULL,  -- id, and the worker of the tasks it holds
    environment_id TEXT NOT NULL,  -- the worker's environment
    worker_id TEXT NOT NULL,  -- name chosen by the worker
    node TEXT NOT NULL,  -- server that it is connected to
    info TEXT NOT NULL,  -- capabilities, capacity, sdk, JSON
    connected_at INTEGER NOT NULL,  -- first connection
    last_seen_at INTEGER NOT NULL,  -- last message, to a few seconds
    ended_at INTEGER,  -- when it drained or left
    PRIMARY KEY (session_id)
) STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_sessions_environment ON taskmq_sessions (environment_id, last_seen_at);
CREATE INDEX IF NOT EXISTS ix_taskmq_sessions_seen ON taskmq_sessions (last_seen_at);

-- when and why running tasks were asked to stop
CREATE TABLE IF NOT EXISTS taskmq_cancels (
    task_id TEXT NOT NULL,  -- task that runs
    requested_at INTEGER NOT NULL,  -- when it was requested
    reason TEXT,  -- reason given by the caller
    PRIMARY KEY (task_id)
) STRICT;

-- URLs to which servers deliver the tasks of queues
CREATE TABLE IF NOT EXISTS taskmq_push_targets (
    queue_id TEXT NOT NULL,  -- queue whose tasks are pushed
    environment_id TEXT NOT NULL,  -- the queue's environment
    settings TEXT NOT NULL,  -- URL and limits, JSON
    secrets TEXT NOT NULL,  -- signing secrets and their expiry, JSON
    trouble TEXT,  -- why and until when deliveries are suspended, JSON; NULL: healthy
    created_at INTEGER NOT NULL,  -- when the row was created
    PRIMARY KEY (queue_id)
) STRICT;

-- quotas of applications; a row is locked while usage is added (operations/quotas.py)
CREATE TABLE IF NOT EXISTS taskmq_quotas (
    application_id TEXT NOT NULL,  -- application that the quota applies to
    name TEXT NOT NULL,  -- max_queued, start_rate and so on
    most INTEGER,  -- the maximum, for a rate in each per_us; NULL: no quota
    per_us INTEGER,  -- microseconds of a rate
    burst INTEGER,  -- burst size of a rate
    booked INTEGER NOT NULL,  -- a rate's tokens are booked until this time (_rules/key_rate.py)
    revision INTEGER NOT NULL,  -- increases with every change of the quotas
    PRIMARY KEY (application_id, name)
) STRICT;

-- open connections of workers to all servers
CREATE TABLE IF NOT EXISTS taskmq_connections (
    connection_id TEXT NOT NULL,  -- id
    application_id TEXT NOT NULL,  -- the worker's application
    seen_at INTEGER NOT NULL,  -- when it was last open, to a few seconds
    PRIMARY KEY (connection_id)
) STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_connections_application ON taskmq_connections (application_id);
