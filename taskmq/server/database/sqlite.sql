-- Written by `make schema` from tables.py, which says more about the tables.

-- migrations that were applied to this database
CREATE TABLE IF NOT EXISTS taskmq_migrations (
    version INTEGER NOT NULL,  -- number of the migration
    name TEXT NOT NULL,  -- what it brings
    applied_at INTEGER NOT NULL,  -- when
    PRIMARY KEY (version)
) STRICT;

-- who pays: the unit of fairness and quota
CREATE TABLE IF NOT EXISTS taskmq_applications (
    application_id TEXT NOT NULL,  -- id
    name TEXT NOT NULL,  -- as users write it
    created_at INTEGER NOT NULL,  -- when
    PRIMARY KEY (application_id),
    CONSTRAINT uq_taskmq_applications_name UNIQUE (name)
) STRICT;

-- namespaces of applications
CREATE TABLE IF NOT EXISTS taskmq_namespaces (
    namespace_id TEXT NOT NULL,  -- id
    application_id TEXT NOT NULL,  -- who owns it
    name TEXT NOT NULL,  -- as users write it
    created_at INTEGER NOT NULL,  -- when
    PRIMARY KEY (namespace_id),
    CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name)
) STRICT;

-- environments of namespaces: each has queues and tasks of its own
CREATE TABLE IF NOT EXISTS taskmq_environments (
    environment_id TEXT NOT NULL,  -- id, and the namespace of the store
    namespace_id TEXT NOT NULL,  -- where it belongs
    name TEXT NOT NULL,  -- as users write it
    created_at INTEGER NOT NULL,  -- when
    PRIMARY KEY (environment_id),
    CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name)
) STRICT;

-- queues of environments, as the API names them
CREATE TABLE IF NOT EXISTS taskmq_server_queues (
    queue_id TEXT NOT NULL,  -- id, and the name of the store's queue
    environment_id TEXT NOT NULL,  -- where it belongs
    name TEXT NOT NULL,  -- as users write it
    alias TEXT,  -- name while it lives; NULL once it is deleted
    settings TEXT NOT NULL,  -- as the API shows them, JSON
    revision INTEGER NOT NULL,  -- grows with every change
    applied INTEGER NOT NULL,  -- revision that the store's queue has
    created_at INTEGER NOT NULL,  -- when
    deleted_at INTEGER,  -- when, if it is deleted
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_server_queues_alias UNIQUE (environment_id, alias)
) STRICT;

-- credentials; the secret itself is nowhere
CREATE TABLE IF NOT EXISTS taskmq_tokens (
    token_id TEXT NOT NULL,  -- public part of the token
    environment_id TEXT NOT NULL,  -- all that it opens
    name TEXT NOT NULL,  -- what it is for
    secret_sha256 TEXT NOT NULL,  -- of the secret part
    scopes TEXT NOT NULL,  -- scopes and their queues, JSON
    created_at INTEGER NOT NULL,  -- when
    expires_at INTEGER,  -- when it ends; NULL: never
    revoked_at INTEGER,  -- when it was revoked
    PRIMARY KEY (token_id)
) STRICT;

-- what the servers of one database share
CREATE TABLE IF NOT EXISTS taskmq_secrets (
    name TEXT NOT NULL,  -- what it is for
    value TEXT NOT NULL,  -- hex
    PRIMARY KEY (name)
) STRICT;

-- changes by operators
CREATE TABLE IF NOT EXISTS taskmq_audit (
    audit_id TEXT NOT NULL,  -- id, in order of time
    at INTEGER NOT NULL,  -- when
    environment_id TEXT,  -- where
    actor TEXT NOT NULL,  -- token id, or the command line
    action TEXT NOT NULL,  -- what was done
    subject TEXT NOT NULL,  -- to what
    detail TEXT,  -- JSON
    PRIMARY KEY (audit_id)
) STRICT;

-- sessions of workers: who holds the leases
CREATE TABLE IF NOT EXISTS taskmq_sessions (
    session_id TEXT NOT NULL,  -- id, and the worker of the tasks it holds
    environment_id TEXT NOT NULL,  -- where it works
    worker_id TEXT NOT NULL,  -- as the worker calls itself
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
    requested_at INTEGER NOT NULL,  -- when
    reason TEXT,  -- of who asked
    PRIMARY KEY (task_id)
) STRICT;

-- URLs to which servers deliver the tasks of queues
CREATE TABLE IF NOT EXISTS taskmq_push_targets (
    queue_id TEXT NOT NULL,  -- whose tasks go there
    environment_id TEXT NOT NULL,  -- where the queue belongs
    settings TEXT NOT NULL,  -- URL and limits, JSON
    secrets TEXT NOT NULL,  -- what requests are signed with, and until when, JSON
    trouble TEXT,  -- why and until when nothing is sent, JSON; NULL: it goes well
    created_at INTEGER NOT NULL,  -- when
    PRIMARY KEY (queue_id)
) STRICT;

-- what applications may have and do; whoever adds to it locks its row (operations/quotas.py)
CREATE TABLE IF NOT EXISTS taskmq_quotas (
    application_id TEXT NOT NULL,  -- who is bound
    name TEXT NOT NULL,  -- max_queued, start_rate and so on
    most INTEGER,  -- so many, of a rate in per_us; NULL: no quota
    per_us INTEGER,  -- microseconds of a rate
    burst INTEGER,  -- of a rate: so many at once
    booked INTEGER NOT NULL,  -- of a rate: until when its tokens are taken (policy/key_rate.py)
    revision INTEGER NOT NULL,  -- of the application's quotas: grows with every change
    PRIMARY KEY (application_id, name)
) STRICT;

-- open connections of workers to all servers
CREATE TABLE IF NOT EXISTS taskmq_connections (
    connection_id TEXT NOT NULL,  -- id
    application_id TEXT NOT NULL,  -- whose worker it is
    seen_at INTEGER NOT NULL,  -- when it was last open, to a few seconds
    PRIMARY KEY (connection_id)
) STRICT;
CREATE INDEX IF NOT EXISTS ix_taskmq_connections_application ON taskmq_connections (application_id);
