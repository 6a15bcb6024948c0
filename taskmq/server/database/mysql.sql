-- Written by `make schema` from tables.py, which says more about the tables.

CREATE TABLE IF NOT EXISTS taskmq_migrations (
    version INTEGER NOT NULL COMMENT 'number of the migration',
    name VARCHAR(128) NOT NULL COMMENT 'what it brings',
    applied_at BIGINT NOT NULL COMMENT 'when',
    PRIMARY KEY (version)
) COMMENT='migrations that were applied to this database' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_applications (
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as users write it',
    created_at BIGINT NOT NULL COMMENT 'when',
    PRIMARY KEY (application_id),
    CONSTRAINT uq_taskmq_applications_name UNIQUE (name)
) COMMENT='who pays: the unit of fairness and quota' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_namespaces (
    namespace_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id',
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'who owns it',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as users write it',
    created_at BIGINT NOT NULL COMMENT 'when',
    PRIMARY KEY (namespace_id),
    CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name)
) COMMENT='namespaces of applications' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_environments (
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, and the namespace of the store',
    namespace_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'where it belongs',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as users write it',
    created_at BIGINT NOT NULL COMMENT 'when',
    PRIMARY KEY (environment_id),
    CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name)
) COMMENT='environments of namespaces: each has queues and tasks of its own' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_server_queues (
    queue_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, and the name of the store''s queue',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'where it belongs',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as users write it',
    alias VARCHAR(128) COLLATE utf8mb4_bin COMMENT 'name while it lives; NULL once it is deleted',
    settings MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'as the API shows them, JSON',
    revision INTEGER NOT NULL COMMENT 'grows with every change',
    applied INTEGER NOT NULL COMMENT 'revision that the store''s queue has',
    created_at BIGINT NOT NULL COMMENT 'when',
    deleted_at BIGINT COMMENT 'when, if it is deleted',
    PRIMARY KEY (queue_id),
    CONSTRAINT uq_taskmq_server_queues_alias UNIQUE (environment_id, alias)
) COMMENT='queues of environments, as the API names them' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_tokens (
    token_id VARCHAR(16) COLLATE utf8mb4_bin NOT NULL COMMENT 'public part of the token',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'all that it opens',
    name VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'what it is for',
    secret_sha256 VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'of the secret part',
    scopes MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'scopes and their queues, JSON',
    created_at BIGINT NOT NULL COMMENT 'when',
    expires_at BIGINT COMMENT 'when it ends; NULL: never',
    revoked_at BIGINT COMMENT 'when it was revoked',
    PRIMARY KEY (token_id)
) COMMENT='credentials; the secret itself is nowhere' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_secrets (
    name VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'what it is for',
    value VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'hex',
    PRIMARY KEY (name)
) COMMENT='what the servers of one database share' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_audit (
    audit_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, in order of time',
    at BIGINT NOT NULL COMMENT 'when',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin COMMENT 'where',
    actor VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'token id, or the command line',
    action VARCHAR(64) COLLATE utf8mb4_bin NOT NULL COMMENT 'what was done',
    subject VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'to what',
    detail MEDIUMTEXT COLLATE utf8mb4_bin COMMENT 'JSON',
    PRIMARY KEY (audit_id)
) COMMENT='changes by operators' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_sessions (
    session_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id, and the worker of the tasks it holds',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'where it works',
    worker_id VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'as the worker calls itself',
    node VARCHAR(128) COLLATE utf8mb4_bin NOT NULL COMMENT 'server that it is connected to',
    info MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'capabilities, capacity, sdk, JSON',
    connected_at BIGINT NOT NULL COMMENT 'first connection',
    last_seen_at BIGINT NOT NULL COMMENT 'last message, to a few seconds',
    ended_at BIGINT COMMENT 'when it drained or left',
    PRIMARY KEY (session_id),
    INDEX ix_taskmq_sessions_environment (environment_id, last_seen_at),
    INDEX ix_taskmq_sessions_seen (last_seen_at)
) COMMENT='sessions of workers: who holds the leases' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_cancels (
    task_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'task that runs',
    requested_at BIGINT NOT NULL COMMENT 'when',
    reason MEDIUMTEXT COLLATE utf8mb4_bin COMMENT 'of who asked',
    PRIMARY KEY (task_id)
) COMMENT='when and why running tasks were asked to stop' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_push_targets (
    queue_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'whose tasks go there',
    environment_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'where the queue belongs',
    settings MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'URL and limits, JSON',
    secrets MEDIUMTEXT COLLATE utf8mb4_bin NOT NULL COMMENT 'what requests are signed with, and until when, JSON',
    trouble MEDIUMTEXT COLLATE utf8mb4_bin COMMENT 'why and until when nothing is sent, JSON; NULL: it goes well',
    created_at BIGINT NOT NULL COMMENT 'when',
    PRIMARY KEY (queue_id)
) COMMENT='URLs to which servers deliver the tasks of queues' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_quotas (
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'who is bound',
    name VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'max_queued, start_rate and so on',
    most INTEGER COMMENT 'so many, of a rate in per_us; NULL: no quota',
    per_us BIGINT COMMENT 'microseconds of a rate',
    burst INTEGER COMMENT 'of a rate: so many at once',
    booked BIGINT NOT NULL COMMENT 'of a rate: until when its tokens are taken (policy/key_rate.py)',
    revision INTEGER NOT NULL COMMENT 'of the application''s quotas: grows with every change',
    PRIMARY KEY (application_id, name)
) COMMENT='what applications may have and do; whoever adds to it locks its row (operations/quotas.py)' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};

CREATE TABLE IF NOT EXISTS taskmq_connections (
    connection_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'id',
    application_id VARCHAR(32) COLLATE utf8mb4_bin NOT NULL COMMENT 'whose worker it is',
    seen_at BIGINT NOT NULL COMMENT 'when it was last open, to a few seconds',
    PRIMARY KEY (connection_id),
    INDEX ix_taskmq_connections_application (application_id)
) COMMENT='open connections of workers to all servers' ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE {collation};
