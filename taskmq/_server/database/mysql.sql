-- Written by `make schema` from taskmq/_server/database/tables.py, which says more about the tables.

CREATE TABLE IF NOT EXISTS taskmq_migrations (
    version INTEGER NOT NULL COMMENT 'number of the migration',
    name VARCHAR(128) NOT NULL COMMENT 'description of the migration',
    applied_at BIGINT NOT NULL COMMENT 'when it was applied',
    PRIMARY KEY (version)
) COMMENT='migrations that were applied to this database' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_applications (
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'display name',
    created_at BIGINT NOT NULL COMMENT 'when the row was created',
    PRIMARY KEY (application_id),
    CONSTRAINT uq_taskmq_applications_name UNIQUE (name)
) COMMENT='applications: the unit of fairness and quotas' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_namespaces (
    namespace_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id',
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'owning application',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'display name',
    created_at BIGINT NOT NULL COMMENT 'when the row was created',
    PRIMARY KEY (namespace_id),
    CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name)
) COMMENT='namespaces of applications' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_environments (
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, and the namespace of the store',
    namespace_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'parent in the tenant hierarchy',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'display name',
    created_at BIGINT NOT NULL COMMENT 'when the row was created',
    PRIMARY KEY (environment_id),
    CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name)
) COMMENT='environments of namespaces, each with separate queues and tasks' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_server_queues (
    queue_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, and the name of the store''s queue',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'parent in the tenant hierarchy',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'display name',
    alias VARCHAR(128) COLLATE utf8mb4_bin COMMENT 'name; NULL once the queue is deleted',
    settings MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'settings in the API''s form, JSON',
    revision INTEGER NOT NULL COMMENT 'grows with every change',
    applied INTEGER NOT NULL COMMENT 'revision that the store''s queue has',
    created_at BIGINT NOT NULL COMMENT 'when the row was created',
    deleted_at BIGINT COMMENT 'deletion time',
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_server_queues_alias UNIQUE (environment_id, alias)
) COMMENT='queues of environments, as the API names them' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_tokens (
    token_id VARCHAR(16) COLLATE utf8mb4_bin NOT NULL COMMENT 'public part of the token',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'the only environment that the token can access',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'purpose',
    secret_sha256 VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'SHA-256 of the secret part',
    scopes MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'scopes and their queues, JSON',
    created_at BIGINT NOT NULL COMMENT 'when the row was created',
    expires_at BIGINT COMMENT 'expiry; NULL: never',
    revoked_at BIGINT COMMENT 'when it was revoked',
    PRIMARY KEY (token_id)
) COMMENT='credentials; the secret itself is not stored' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_secrets (
    name VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'purpose',
    value VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'hex',
    PRIMARY KEY (name)
) COMMENT='secrets shared by the servers of this database' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_audit (
    audit_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, in order of time',
    at BIGINT NOT NULL COMMENT 'time of the action',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin COMMENT 'environment of the action',
    actor VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'token id, or the command line',
    action VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'what was done',
    subject VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'object of the action',
    detail MEDIUMTEXT COLLATE utf8mb4_bin COMMENT 'JSON',
    PRIMARY KEY (audit_id)
) COMMENT='changes by operators' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_sessions (
    session_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, and the worker of the tasks it holds',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'the worker''s environment',
    worker_id VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'name chosen by the worker',
    node VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'server that it is connected to',
    info MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'capabilities, capacity, sdk, JSON',
    connected_at BIGINT NOT NULL COMMENT 'first connection',
    last_seen_at BIGINT NOT NULL COMMENT 'last message, to a few seconds',
    ended_at BIGINT COMMENT 'when it drained or left',
    PRIMARY KEY (session_id),
    INDEX ix_taskmq_sessions_environment (environment_id, last_seen_at),
    INDEX ix_taskmq_sessions_seen (last_seen_at)
) COMMENT='worker sessions, which hold the leases' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_cancels (
    task_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'task that runs',
    requested_at BIGINT NOT NULL COMMENT 'when it was requested',
    reason MEDIUMTEXT COLLATE utf8mb4_bin COMMENT 'reason given by the caller',
    PRIMARY KEY (task_id)
) COMMENT='when and why running tasks were asked to stop' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_push_targets (
    queue_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'queue whose tasks are pushed',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'the queue''s environment',
    settings MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'URL and limits, JSON',
    secrets MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'signing secrets and their expiry, JSON',
    trouble MEDIUMTEXT COLLATE utf8mb4_bin COMMENT 'why and until when deliveries are suspended, JSON; NULL: healthy',
    created_at BIGINT NOT NULL COMMENT 'when the row was created',
    PRIMARY KEY (queue_id)
) COMMENT='URLs to which servers deliver the tasks of queues' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_quotas (
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'application that the quota applies to',
    name VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'max_queued, start_rate and so on',
    most INTEGER COMMENT 'the maximum, for a rate in each per_us; NULL: no quota',
    per_us BIGINT COMMENT 'microseconds of a rate',
    burst INTEGER COMMENT 'burst size of a rate',
    booked BIGINT NOT NULL COMMENT 'a rate''s tokens are booked until this time (_rules/key_rate.py)',
    revision INTEGER NOT NULL COMMENT 'increases with every change of the quotas',
    PRIMARY KEY (application_id, name)
) COMMENT='quotas of applications; a row is locked while usage is added (operations/quotas.py)' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_connections (
    connection_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id',
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'the worker''s application',
    seen_at BIGINT NOT NULL COMMENT 'when it was last open, to a few seconds',
    PRIMARY KEY (connection_id),
    INDEX ix_taskmq_connections_application (application_id)
) COMMENT='open connections of workers to all servers' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};
