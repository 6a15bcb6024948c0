-- 2.0 3.0 4.0
CREATE TABLE "shop_inbox" ( id INTEGER PRIMARY KEY AUTOINCREMENT, handler TEXT NOT NULL, arguments TEXT NOT NULL DEFAULT '{}', customer TEXT NOT NULL DEFAULT '', run_after TEXT, created_at TEXT NOT NULL DEFAULT (strftime('%Y-%m-%d %H:%M:%f', 'now')), error TEXT );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_applications ( application_id TEXT NOT NULL, name TEXT NOT NULL, created_at INTEGER NOT NULL, PRIMARY KEY (application_id), CONSTRAINT uq_taskmq_applications_name UNIQUE (name) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_audit ( audit_id TEXT NOT NULL, at INTEGER NOT NULL, environment_id TEXT, actor TEXT NOT NULL, action TEXT NOT NULL, subject TEXT NOT NULL, detail TEXT, PRIMARY KEY (audit_id) ) STRICT;
-- 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_budgets ( namespace TEXT NOT NULL, limit_key TEXT NOT NULL, kept_until INTEGER NOT NULL, spending TEXT NOT NULL, PRIMARY KEY (namespace, limit_key) ) WITHOUT ROWID, STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_cancels ( task_id TEXT NOT NULL, requested_at INTEGER NOT NULL, reason TEXT, PRIMARY KEY (task_id) ) STRICT;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0
CREATE TABLE taskmq_changes ( queue_id INTEGER NOT NULL, tick INTEGER NOT NULL, watched INTEGER DEFAULT '0' NOT NULL, PRIMARY KEY (queue_id) );
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_checkpoints ( task_id TEXT NOT NULL, name TEXT NOT NULL, namespace TEXT NOT NULL, keep_until INTEGER, data TEXT NOT NULL, PRIMARY KEY (task_id, name) ) WITHOUT ROWID, STRICT;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_connections ( connection_id TEXT NOT NULL, application_id TEXT NOT NULL, seen_at INTEGER NOT NULL, PRIMARY KEY (connection_id) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_counts ( handler_id INTEGER NOT NULL, kind INTEGER NOT NULL, priority INTEGER NOT NULL, n INTEGER NOT NULL, PRIMARY KEY (handler_id, kind, priority) ) WITHOUT ROWID, STRICT;
-- 4.0
CREATE TABLE taskmq_credit_keys ( namespace TEXT NOT NULL, queue_id INTEGER NOT NULL, code TEXT NOT NULL, digest TEXT NOT NULL, added_at INTEGER NOT NULL, PRIMARY KEY (namespace, queue_id, code, digest) ) WITHOUT ROWID, STRICT;
-- 1.6 2.0
CREATE TABLE taskmq_customers ( namespace TEXT NOT NULL, code TEXT NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, weight INTEGER, max_running INTEGER, rate TEXT, PRIMARY KEY (namespace, code) ) STRICT;
-- 3.0
CREATE TABLE taskmq_customers ( namespace TEXT NOT NULL, code TEXT NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, weight INTEGER, max_running INTEGER, rate TEXT, budget TEXT, PRIMARY KEY (namespace, code) ) STRICT;
-- 4.0
CREATE TABLE taskmq_customers ( namespace TEXT NOT NULL, code TEXT NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, weight INTEGER, max_running INTEGER, rate TEXT, budget TEXT, fixed_budget TEXT, PRIMARY KEY (namespace, code) ) STRICT;
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_endings ( namespace TEXT NOT NULL, kind TEXT NOT NULL, task_id TEXT NOT NULL, serial INTEGER NOT NULL, queue TEXT NOT NULL, due_at INTEGER NOT NULL, PRIMARY KEY (namespace, kind, task_id, serial) ) WITHOUT ROWID, STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_environments ( environment_id TEXT NOT NULL, namespace_id TEXT NOT NULL, name TEXT NOT NULL, created_at INTEGER NOT NULL, PRIMARY KEY (environment_id), CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name) ) STRICT;
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_flows ( flow_id INTEGER NOT NULL, queue_id INTEGER NOT NULL, code TEXT NOT NULL, weight INTEGER DEFAULT '1' NOT NULL, tag INTEGER DEFAULT '0' NOT NULL, h1 INTEGER, h2 INTEGER, hseq INTEGER, hhandler INTEGER, k2 INTEGER, k3 INTEGER, elig INTEGER DEFAULT '0' NOT NULL, n_run INTEGER DEFAULT '0' NOT NULL, n_wait INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, p1 INTEGER, p2 INTEGER, pseq INTEGER, blocked_until INTEGER, blocked_seq INTEGER, held_by TEXT, paused INTEGER DEFAULT '0' NOT NULL, PRIMARY KEY (flow_id), CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code) ) STRICT;
-- 1.2
CREATE TABLE taskmq_flows ( flow_id INTEGER NOT NULL, queue_id INTEGER NOT NULL, code TEXT NOT NULL, weight INTEGER DEFAULT '1' NOT NULL, tag INTEGER DEFAULT '0' NOT NULL, h1 INTEGER, h2 INTEGER, hseq INTEGER, hhandler INTEGER, k2 INTEGER, k3 INTEGER, elig INTEGER DEFAULT '0' NOT NULL, n_run INTEGER DEFAULT '0' NOT NULL, n_wait INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, p1 INTEGER, p2 INTEGER, pseq INTEGER, blocked_until INTEGER, blocked_seq INTEGER, held_by TEXT, paused INTEGER DEFAULT '0' NOT NULL, started_seq INTEGER, declared_weight INTEGER, declared_max_running INTEGER, has_customers INTEGER, lent_seq INTEGER, PRIMARY KEY (flow_id), CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code) ) STRICT;
-- 1.3 1.4 1.5 1.6 2.0
CREATE TABLE taskmq_flows ( flow_id INTEGER NOT NULL, queue_id INTEGER NOT NULL, code TEXT NOT NULL, weight INTEGER DEFAULT '1' NOT NULL, tag INTEGER DEFAULT '0' NOT NULL, h1 INTEGER, h2 INTEGER, hseq INTEGER, hhandler INTEGER, k2 INTEGER, k3 INTEGER, elig INTEGER DEFAULT '0' NOT NULL, n_run INTEGER DEFAULT '0' NOT NULL, n_wait INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, p1 INTEGER, p2 INTEGER, pseq INTEGER, blocked_until INTEGER, blocked_seq INTEGER, held_by TEXT, paused INTEGER DEFAULT '0' NOT NULL, started_seq INTEGER, declared_weight INTEGER, declared_max_running INTEGER, has_customers INTEGER, lent_seq INTEGER, places TEXT, granted TEXT, durations TEXT, rate TEXT, declared_rate TEXT, rate_usage TEXT, PRIMARY KEY (flow_id), CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code) ) STRICT;
-- 3.0
CREATE TABLE taskmq_flows ( flow_id INTEGER NOT NULL, queue_id INTEGER NOT NULL, code TEXT NOT NULL, weight INTEGER DEFAULT '1' NOT NULL, tag INTEGER DEFAULT '0' NOT NULL, h1 INTEGER, h2 INTEGER, hseq INTEGER, hhandler INTEGER, k2 INTEGER, k3 INTEGER, elig INTEGER DEFAULT '0' NOT NULL, n_run INTEGER DEFAULT '0' NOT NULL, n_wait INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, p1 INTEGER, p2 INTEGER, pseq INTEGER, blocked_until INTEGER, blocked_seq INTEGER, held_by TEXT, paused INTEGER DEFAULT '0' NOT NULL, started_seq INTEGER, declared_weight INTEGER, declared_max_running INTEGER, has_customers INTEGER, lent_seq INTEGER, places TEXT, granted TEXT, durations TEXT, rate TEXT, declared_rate TEXT, rate_usage TEXT, budget TEXT, declared_budget TEXT, spending TEXT, PRIMARY KEY (flow_id), CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code) ) STRICT;
-- 4.0
CREATE TABLE taskmq_flows ( flow_id INTEGER NOT NULL, queue_id INTEGER NOT NULL, code TEXT NOT NULL, weight INTEGER DEFAULT '1' NOT NULL, tag INTEGER DEFAULT '0' NOT NULL, h1 INTEGER, h2 INTEGER, hseq INTEGER, hhandler INTEGER, k2 INTEGER, k3 INTEGER, elig INTEGER DEFAULT '0' NOT NULL, n_run INTEGER DEFAULT '0' NOT NULL, n_wait INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, p1 INTEGER, p2 INTEGER, pseq INTEGER, blocked_until INTEGER, blocked_seq INTEGER, held_by TEXT, paused INTEGER DEFAULT '0' NOT NULL, started_seq INTEGER, declared_weight INTEGER, declared_max_running INTEGER, has_customers INTEGER, lent_seq INTEGER, places TEXT, granted TEXT, durations TEXT, rate TEXT, declared_rate TEXT, rate_usage TEXT, budget TEXT, declared_budget TEXT, spending TEXT, fixed_budget TEXT, account TEXT, PRIMARY KEY (flow_id), CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_handlers ( handler_id INTEGER NOT NULL, queue_id INTEGER NOT NULL, name TEXT NOT NULL, version TEXT NOT NULL, keyed INTEGER DEFAULT '0' NOT NULL, PRIMARY KEY (handler_id), CONSTRAINT uq_taskmq_handlers_name UNIQUE (queue_id, name, version, keyed) ) STRICT;
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_history ( id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, seq INTEGER NOT NULL, priority INTEGER NOT NULL, aging_us INTEGER NOT NULL, available_at INTEGER NOT NULL, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER NOT NULL, attempts INTEGER NOT NULL, max_attempts INTEGER NOT NULL, replays INTEGER NOT NULL, created_at INTEGER NOT NULL, started_at INTEGER, worker TEXT, finished_at INTEGER NOT NULL, delete_at INTEGER NOT NULL, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, reason TEXT, error TEXT, traceback TEXT, result TEXT, body TEXT NOT NULL, PRIMARY KEY (id) ) WITHOUT ROWID, STRICT;
-- 1.2
CREATE TABLE taskmq_history ( id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, seq INTEGER NOT NULL, priority INTEGER NOT NULL, aging_us INTEGER NOT NULL, available_at INTEGER NOT NULL, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER NOT NULL, attempts INTEGER NOT NULL, max_attempts INTEGER NOT NULL, replays INTEGER NOT NULL, created_at INTEGER NOT NULL, started_at INTEGER, worker TEXT, finished_at INTEGER NOT NULL, delete_at INTEGER NOT NULL, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, reason TEXT, error TEXT, traceback TEXT, result TEXT, body TEXT NOT NULL, customer TEXT, PRIMARY KEY (id) ) WITHOUT ROWID, STRICT;
-- 1.3 1.4 1.5
CREATE TABLE taskmq_history ( id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, seq INTEGER NOT NULL, priority INTEGER NOT NULL, aging_us INTEGER NOT NULL, available_at INTEGER NOT NULL, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER NOT NULL, attempts INTEGER NOT NULL, max_attempts INTEGER NOT NULL, replays INTEGER NOT NULL, created_at INTEGER NOT NULL, started_at INTEGER, worker TEXT, finished_at INTEGER NOT NULL, delete_at INTEGER NOT NULL, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, reason TEXT, error TEXT, traceback TEXT, result TEXT, body TEXT NOT NULL, customer TEXT, prate TEXT, PRIMARY KEY (id) ) WITHOUT ROWID, STRICT;
-- 1.6 2.0
CREATE TABLE taskmq_history ( id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, seq INTEGER NOT NULL, priority INTEGER NOT NULL, aging_us INTEGER NOT NULL, available_at INTEGER NOT NULL, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER NOT NULL, attempts INTEGER NOT NULL, max_attempts INTEGER NOT NULL, replays INTEGER NOT NULL, created_at INTEGER NOT NULL, started_at INTEGER, worker TEXT, finished_at INTEGER NOT NULL, delete_at INTEGER NOT NULL, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, reason TEXT, error TEXT, traceback TEXT, result TEXT, body TEXT NOT NULL, customer TEXT, prate TEXT, failed_retention INTEGER, PRIMARY KEY (id) ) WITHOUT ROWID, STRICT;
-- 3.0 4.0
CREATE TABLE taskmq_history ( id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, seq INTEGER NOT NULL, priority INTEGER NOT NULL, aging_us INTEGER NOT NULL, available_at INTEGER NOT NULL, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER NOT NULL, attempts INTEGER NOT NULL, max_attempts INTEGER NOT NULL, replays INTEGER NOT NULL, created_at INTEGER NOT NULL, started_at INTEGER, worker TEXT, finished_at INTEGER NOT NULL, delete_at INTEGER NOT NULL, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, reason TEXT, error TEXT, traceback TEXT, result TEXT, body TEXT NOT NULL, customer TEXT, prate TEXT, failed_retention INTEGER, due_customer TEXT GENERATED ALWAYS AS (coalesce(customer, code, '')) VIRTUAL, PRIMARY KEY (id) ) WITHOUT ROWID, STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_keys ( queue_id INTEGER NOT NULL, idem_key TEXT NOT NULL, task_id TEXT NOT NULL, digest TEXT NOT NULL, expires_at INTEGER, PRIMARY KEY (queue_id, idem_key) ) WITHOUT ROWID, STRICT;
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_limit_settings ( namespace TEXT NOT NULL, revision INTEGER NOT NULL, rules TEXT NOT NULL, sources TEXT NOT NULL, PRIMARY KEY (namespace) ) STRICT;
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_limits ( namespace TEXT NOT NULL, limit_key TEXT NOT NULL, running INTEGER NOT NULL, PRIMARY KEY (namespace, limit_key) ) WITHOUT ROWID, STRICT;
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_limits ( namespace TEXT NOT NULL, limit_key TEXT NOT NULL, running INTEGER NOT NULL, line TEXT, PRIMARY KEY (namespace, limit_key) ) WITHOUT ROWID, STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_locks ( name TEXT NOT NULL, owner TEXT NOT NULL, expires_at INTEGER NOT NULL, PRIMARY KEY (name) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_migrations ( version INTEGER NOT NULL, name TEXT NOT NULL, applied_at INTEGER NOT NULL, PRIMARY KEY (version) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_namespaces ( namespace_id TEXT NOT NULL, application_id TEXT NOT NULL, name TEXT NOT NULL, created_at INTEGER NOT NULL, PRIMARY KEY (namespace_id), CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2
CREATE TABLE taskmq_parked ( namespace TEXT NOT NULL, limit_key TEXT NOT NULL, handler_id INTEGER NOT NULL, n INTEGER NOT NULL, parked INTEGER NOT NULL, owed INTEGER NOT NULL, v INTEGER NOT NULL, j INTEGER NOT NULL, PRIMARY KEY (namespace, limit_key, handler_id, n) ) WITHOUT ROWID, STRICT;
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_parked ( namespace TEXT NOT NULL, limit_key TEXT NOT NULL, handler_id INTEGER NOT NULL, n INTEGER NOT NULL, parked INTEGER NOT NULL, owed INTEGER NOT NULL, v INTEGER NOT NULL, j INTEGER NOT NULL, due_rank INTEGER DEFAULT '0', PRIMARY KEY (namespace, limit_key, handler_id, n) ) WITHOUT ROWID, STRICT;
-- 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_paused_handlers ( namespace TEXT NOT NULL, handler TEXT NOT NULL, PRIMARY KEY (namespace, handler) ) STRICT;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_push_targets ( queue_id TEXT NOT NULL, environment_id TEXT NOT NULL, settings TEXT NOT NULL, secrets TEXT NOT NULL, trouble TEXT, created_at INTEGER NOT NULL, PRIMARY KEY (queue_id) ) STRICT;
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_queues ( queue_id INTEGER NOT NULL, namespace TEXT NOT NULL, name TEXT NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, weight REAL DEFAULT '1' NOT NULL, served REAL DEFAULT '0' NOT NULL, v INTEGER DEFAULT '0' NOT NULL, j INTEGER DEFAULT '0' NOT NULL, utag INTEGER DEFAULT '0' NOT NULL, ulive INTEGER DEFAULT '0' NOT NULL, flows INTEGER DEFAULT '0' NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, max_queued INTEGER, rate TEXT, level INTEGER, level_at INTEGER DEFAULT '0' NOT NULL, open_at INTEGER, limited INTEGER DEFAULT '0' NOT NULL, hold INTEGER DEFAULT '0' NOT NULL, lease_us INTEGER, config TEXT, PRIMARY KEY (queue_id), CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name) ) STRICT;
-- 1.2
CREATE TABLE taskmq_queues ( queue_id INTEGER NOT NULL, namespace TEXT NOT NULL, name TEXT NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, weight REAL DEFAULT '1' NOT NULL, served REAL DEFAULT '0' NOT NULL, v INTEGER DEFAULT '0' NOT NULL, j INTEGER DEFAULT '0' NOT NULL, utag INTEGER DEFAULT '0' NOT NULL, ulive INTEGER DEFAULT '0' NOT NULL, flows INTEGER DEFAULT '0' NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, max_queued INTEGER, rate TEXT, level INTEGER, level_at INTEGER DEFAULT '0' NOT NULL, open_at INTEGER, limited INTEGER DEFAULT '0' NOT NULL, hold INTEGER DEFAULT '0' NOT NULL, lease_us INTEGER, config TEXT, clocks TEXT, utags TEXT, PRIMARY KEY (queue_id), CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name) ) STRICT;
-- 1.3
CREATE TABLE taskmq_queues ( queue_id INTEGER NOT NULL, namespace TEXT NOT NULL, name TEXT NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, weight REAL DEFAULT '1' NOT NULL, served REAL DEFAULT '0' NOT NULL, v INTEGER DEFAULT '0' NOT NULL, j INTEGER DEFAULT '0' NOT NULL, utag INTEGER DEFAULT '0' NOT NULL, ulive INTEGER DEFAULT '0' NOT NULL, flows INTEGER DEFAULT '0' NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, max_queued INTEGER, rate TEXT, level INTEGER, level_at INTEGER DEFAULT '0' NOT NULL, open_at INTEGER, limited INTEGER DEFAULT '0' NOT NULL, hold INTEGER DEFAULT '0' NOT NULL, lease_us INTEGER, config TEXT, clocks TEXT, utags TEXT, share TEXT, durations TEXT, granted TEXT, set_aside TEXT, PRIMARY KEY (queue_id), CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name) ) STRICT;
-- 3.0
CREATE TABLE taskmq_queues ( queue_id INTEGER NOT NULL, namespace TEXT NOT NULL, name TEXT NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, weight REAL DEFAULT '1' NOT NULL, served REAL DEFAULT '0' NOT NULL, v INTEGER DEFAULT '0' NOT NULL, j INTEGER DEFAULT '0' NOT NULL, utag INTEGER DEFAULT '0' NOT NULL, ulive INTEGER DEFAULT '0' NOT NULL, flows INTEGER DEFAULT '0' NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, max_queued INTEGER, rate TEXT, level INTEGER, level_at INTEGER DEFAULT '0' NOT NULL, open_at INTEGER, limited INTEGER DEFAULT '0' NOT NULL, hold INTEGER DEFAULT '0' NOT NULL, lease_us INTEGER, config TEXT, clocks TEXT, utags TEXT, share TEXT, durations TEXT, granted TEXT, set_aside TEXT, partition_plan TEXT, partition_budget TEXT, plan_rollout TEXT, has_inherited INTEGER, last_inherited TEXT, PRIMARY KEY (queue_id), CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name) ) STRICT;
-- 4.0
CREATE TABLE taskmq_queues ( queue_id INTEGER NOT NULL, namespace TEXT NOT NULL, name TEXT NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, weight REAL DEFAULT '1' NOT NULL, served REAL DEFAULT '0' NOT NULL, v INTEGER DEFAULT '0' NOT NULL, j INTEGER DEFAULT '0' NOT NULL, utag INTEGER DEFAULT '0' NOT NULL, ulive INTEGER DEFAULT '0' NOT NULL, flows INTEGER DEFAULT '0' NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, max_queued INTEGER, rate TEXT, level INTEGER, level_at INTEGER DEFAULT '0' NOT NULL, open_at INTEGER, limited INTEGER DEFAULT '0' NOT NULL, hold INTEGER DEFAULT '0' NOT NULL, lease_us INTEGER, config TEXT, clocks TEXT, utags TEXT, share TEXT, durations TEXT, granted TEXT, set_aside TEXT, partition_plan TEXT, partition_budget TEXT, plan_rollout TEXT, has_inherited INTEGER, last_inherited TEXT, partition_fixed_budget TEXT, PRIMARY KEY (queue_id), CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name) ) STRICT;
-- 1.4 1.5
CREATE TABLE taskmq_queues ( queue_id INTEGER NOT NULL, namespace TEXT NOT NULL, name TEXT NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, weight REAL DEFAULT '1' NOT NULL, served REAL DEFAULT '0' NOT NULL, v INTEGER DEFAULT '0' NOT NULL, j INTEGER DEFAULT '0' NOT NULL, utag INTEGER DEFAULT '0' NOT NULL, ulive INTEGER DEFAULT '0' NOT NULL, flows INTEGER DEFAULT '0' NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, max_queued INTEGER, rate TEXT, level INTEGER, level_at INTEGER DEFAULT '0' NOT NULL, open_at INTEGER, limited INTEGER DEFAULT '0' NOT NULL, hold INTEGER DEFAULT '0' NOT NULL, lease_us INTEGER, config TEXT, clocks TEXT, utags TEXT, share TEXT, durations TEXT, granted TEXT, set_aside TEXT, partition_plan TEXT, plan_rollout TEXT, PRIMARY KEY (queue_id), CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name) ) STRICT;
-- 1.6 2.0
CREATE TABLE taskmq_queues ( queue_id INTEGER NOT NULL, namespace TEXT NOT NULL, name TEXT NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, weight REAL DEFAULT '1' NOT NULL, served REAL DEFAULT '0' NOT NULL, v INTEGER DEFAULT '0' NOT NULL, j INTEGER DEFAULT '0' NOT NULL, utag INTEGER DEFAULT '0' NOT NULL, ulive INTEGER DEFAULT '0' NOT NULL, flows INTEGER DEFAULT '0' NOT NULL, paused INTEGER DEFAULT '0' NOT NULL, max_running INTEGER, max_queued INTEGER, rate TEXT, level INTEGER, level_at INTEGER DEFAULT '0' NOT NULL, open_at INTEGER, limited INTEGER DEFAULT '0' NOT NULL, hold INTEGER DEFAULT '0' NOT NULL, lease_us INTEGER, config TEXT, clocks TEXT, utags TEXT, share TEXT, durations TEXT, granted TEXT, set_aside TEXT, partition_plan TEXT, plan_rollout TEXT, has_inherited INTEGER, last_inherited TEXT, PRIMARY KEY (queue_id), CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name) ) STRICT;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_quotas ( application_id TEXT NOT NULL, name TEXT NOT NULL, most INTEGER, per_us INTEGER, burst INTEGER, booked INTEGER NOT NULL, revision INTEGER NOT NULL, PRIMARY KEY (application_id, name) ) STRICT;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_rates ( namespace TEXT NOT NULL, limit_key TEXT NOT NULL, n INTEGER NOT NULL, moment INTEGER NOT NULL, handler_id INTEGER, terms TEXT, opens_at INTEGER, PRIMARY KEY (namespace, limit_key, n) ) WITHOUT ROWID, STRICT;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_samples ( namespace TEXT NOT NULL, slot INTEGER NOT NULL, data TEXT NOT NULL, PRIMARY KEY (namespace, slot) ) WITHOUT ROWID, STRICT;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_schedules ( namespace TEXT NOT NULL, name TEXT NOT NULL, queue TEXT NOT NULL, revision INTEGER NOT NULL, due_at INTEGER, versions TEXT NOT NULL, body TEXT NOT NULL, PRIMARY KEY (namespace, name) ) WITHOUT ROWID, STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_schema ( version INTEGER NOT NULL, PRIMARY KEY (version) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_secrets ( name TEXT NOT NULL, value TEXT NOT NULL, PRIMARY KEY (name) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_server_queues ( queue_id TEXT NOT NULL, environment_id TEXT NOT NULL, name TEXT NOT NULL, alias TEXT, settings TEXT NOT NULL, revision INTEGER NOT NULL, applied INTEGER NOT NULL, created_at INTEGER NOT NULL, deleted_at INTEGER, PRIMARY KEY (queue_id), CONSTRAINT uq_taskmq_server_queues_alias UNIQUE (environment_id, alias) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_sessions ( session_id TEXT NOT NULL, environment_id TEXT NOT NULL, worker_id TEXT NOT NULL, node TEXT NOT NULL, info TEXT NOT NULL, connected_at INTEGER NOT NULL, last_seen_at INTEGER NOT NULL, ended_at INTEGER, PRIMARY KEY (session_id) ) STRICT;
-- 0.1 1.0 1.1 1.2 1.3 1.4
CREATE TABLE taskmq_stages ( namespace TEXT NOT NULL, workflow TEXT NOT NULL, first INTEGER NOT NULL, last INTEGER NOT NULL, size INTEGER NOT NULL, waits INTEGER NOT NULL, opens TEXT, root TEXT, look_at INTEGER, PRIMARY KEY (namespace, workflow, first) ) WITHOUT ROWID, STRICT;
-- 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_stages ( namespace TEXT NOT NULL, workflow TEXT NOT NULL, first INTEGER NOT NULL, last INTEGER NOT NULL, size INTEGER NOT NULL, waits INTEGER NOT NULL, opens TEXT, root TEXT, look_at INTEGER, runnable_at INTEGER, min_seq INTEGER, max_seq INTEGER, PRIMARY KEY (namespace, workflow, first) ) WITHOUT ROWID, STRICT;
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_tasks ( seq INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, lane INTEGER, priority INTEGER DEFAULT '0' NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, available_at INTEGER NOT NULL, dispatch_at INTEGER GENERATED ALWAYS AS (available_at - priority * aging_us) STORED, s1 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN available_at - priority * aging_us ELSE 9 - priority END) STORED, s2 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN priority ELSE 0 END) STORED, due_at INTEGER, retry_at INTEGER, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER DEFAULT '0' NOT NULL, attempts INTEGER DEFAULT '0' NOT NULL, max_attempts INTEGER NOT NULL, blamed INTEGER DEFAULT '0' NOT NULL, expiries INTEGER DEFAULT '0' NOT NULL, batch INTEGER, position INTEGER, run_lane INTEGER, started INTEGER DEFAULT '0' NOT NULL, started_at INTEGER, worker TEXT, cancel_requested INTEGER DEFAULT '0' NOT NULL, replays INTEGER DEFAULT '0' NOT NULL, created_at INTEGER NOT NULL, expires_at INTEGER, deadline_at INTEGER, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, rtag INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, body TEXT NOT NULL, CONSTRAINT ck_taskmq_tasks_priority CHECK (priority BETWEEN 0 AND 9), CONSTRAINT ck_taskmq_tasks_state CHECK (state BETWEEN 0 AND 3) ) STRICT;
-- 1.2
CREATE TABLE taskmq_tasks ( seq INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, lane INTEGER, priority INTEGER DEFAULT '0' NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, available_at INTEGER NOT NULL, dispatch_at INTEGER GENERATED ALWAYS AS (available_at - priority * aging_us) STORED, s1 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN available_at - priority * aging_us ELSE 9 - priority END) STORED, s2 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN priority ELSE 0 END) STORED, due_at INTEGER, retry_at INTEGER, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER DEFAULT '0' NOT NULL, attempts INTEGER DEFAULT '0' NOT NULL, max_attempts INTEGER NOT NULL, blamed INTEGER DEFAULT '0' NOT NULL, expiries INTEGER DEFAULT '0' NOT NULL, batch INTEGER, position INTEGER, run_lane INTEGER, started INTEGER DEFAULT '0' NOT NULL, started_at INTEGER, worker TEXT, cancel_requested INTEGER DEFAULT '0' NOT NULL, replays INTEGER DEFAULT '0' NOT NULL, created_at INTEGER NOT NULL, expires_at INTEGER, deadline_at INTEGER, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, rtag INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, body TEXT NOT NULL, customer TEXT, CONSTRAINT ck_taskmq_tasks_priority CHECK (priority BETWEEN 0 AND 9), CONSTRAINT ck_taskmq_tasks_state CHECK (state BETWEEN 0 AND 3) ) STRICT;
-- 1.3 1.4
CREATE TABLE taskmq_tasks ( seq INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, lane INTEGER, priority INTEGER DEFAULT '0' NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, available_at INTEGER NOT NULL, dispatch_at INTEGER GENERATED ALWAYS AS (available_at - priority * aging_us) STORED, s1 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN available_at - priority * aging_us ELSE 9 - priority END) STORED, s2 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN priority ELSE 0 END) STORED, due_at INTEGER, retry_at INTEGER, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER DEFAULT '0' NOT NULL, attempts INTEGER DEFAULT '0' NOT NULL, max_attempts INTEGER NOT NULL, blamed INTEGER DEFAULT '0' NOT NULL, expiries INTEGER DEFAULT '0' NOT NULL, batch INTEGER, position INTEGER, run_lane INTEGER, started INTEGER DEFAULT '0' NOT NULL, started_at INTEGER, worker TEXT, cancel_requested INTEGER DEFAULT '0' NOT NULL, replays INTEGER DEFAULT '0' NOT NULL, created_at INTEGER NOT NULL, expires_at INTEGER, deadline_at INTEGER, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, rtag INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, body TEXT NOT NULL, customer TEXT, prate TEXT, CONSTRAINT ck_taskmq_tasks_priority CHECK (priority BETWEEN 0 AND 9), CONSTRAINT ck_taskmq_tasks_state CHECK (state BETWEEN 0 AND 3) ) STRICT;
-- 1.5
CREATE TABLE taskmq_tasks ( seq INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, lane INTEGER, priority INTEGER DEFAULT '0' NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, available_at INTEGER NOT NULL, dispatch_at INTEGER GENERATED ALWAYS AS (available_at - priority * aging_us) STORED, s1 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN available_at - priority * aging_us ELSE 9 - priority END) STORED, s2 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN priority ELSE 0 END) STORED, due_at INTEGER, retry_at INTEGER, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER DEFAULT '0' NOT NULL, attempts INTEGER DEFAULT '0' NOT NULL, max_attempts INTEGER NOT NULL, blamed INTEGER DEFAULT '0' NOT NULL, expiries INTEGER DEFAULT '0' NOT NULL, batch INTEGER, position INTEGER, run_lane INTEGER, started INTEGER DEFAULT '0' NOT NULL, started_at INTEGER, worker TEXT, cancel_requested INTEGER DEFAULT '0' NOT NULL, replays INTEGER DEFAULT '0' NOT NULL, created_at INTEGER NOT NULL, expires_at INTEGER, deadline_at INTEGER, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, rtag INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, body TEXT NOT NULL, customer TEXT, prate TEXT, due_period INTEGER GENERATED ALWAYS AS ((due_at>>24)) VIRTUAL, due_customer TEXT GENERATED ALWAYS AS (coalesce(customer, code, '')) VIRTUAL, CONSTRAINT ck_taskmq_tasks_priority CHECK (priority BETWEEN 0 AND 9), CONSTRAINT ck_taskmq_tasks_state CHECK (state BETWEEN 0 AND 3) ) STRICT;
-- 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_tasks ( seq INTEGER NOT NULL PRIMARY KEY AUTOINCREMENT, id TEXT NOT NULL, queue_id INTEGER NOT NULL, state INTEGER NOT NULL, lane INTEGER, priority INTEGER DEFAULT '0' NOT NULL, aging_us INTEGER DEFAULT '0' NOT NULL, available_at INTEGER NOT NULL, dispatch_at INTEGER GENERATED ALWAYS AS (available_at - priority * aging_us) STORED, s1 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN available_at - priority * aging_us ELSE 9 - priority END) STORED, s2 INTEGER GENERATED ALWAYS AS (CASE WHEN aging_us > 0 THEN priority ELSE 0 END) STORED, due_at INTEGER, retry_at INTEGER, code TEXT, pweight INTEGER, pmax INTEGER, epoch INTEGER DEFAULT '0' NOT NULL, attempts INTEGER DEFAULT '0' NOT NULL, max_attempts INTEGER NOT NULL, blamed INTEGER DEFAULT '0' NOT NULL, expiries INTEGER DEFAULT '0' NOT NULL, batch INTEGER, position INTEGER, run_lane INTEGER, started INTEGER DEFAULT '0' NOT NULL, started_at INTEGER, worker TEXT, cancel_requested INTEGER DEFAULT '0' NOT NULL, replays INTEGER DEFAULT '0' NOT NULL, created_at INTEGER NOT NULL, expires_at INTEGER, deadline_at INTEGER, retention INTEGER, handler TEXT NOT NULL, handler_id INTEGER NOT NULL, version TEXT, limit_key TEXT, limit_n INTEGER, rtag INTEGER, progress TEXT, idem_key TEXT, digest TEXT, key_mode INTEGER DEFAULT '0' NOT NULL, tags TEXT, attempt_log TEXT, body TEXT NOT NULL, customer TEXT, prate TEXT, due_period INTEGER GENERATED ALWAYS AS ((due_at>>24)) VIRTUAL, due_customer TEXT GENERATED ALWAYS AS (coalesce(customer, code, '')) VIRTUAL, failed_retention INTEGER, CONSTRAINT ck_taskmq_tasks_priority CHECK (priority BETWEEN 0 AND 9), CONSTRAINT ck_taskmq_tasks_state CHECK (state BETWEEN 0 AND 3) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_tokens ( token_id TEXT NOT NULL, environment_id TEXT NOT NULL, name TEXT NOT NULL, secret_sha256 TEXT NOT NULL, scopes TEXT NOT NULL, created_at INTEGER NOT NULL, expires_at INTEGER, revoked_at INTEGER, PRIMARY KEY (token_id) ) STRICT;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_workers ( namespace TEXT NOT NULL, id TEXT NOT NULL, info TEXT NOT NULL, expires_at INTEGER NOT NULL, PRIMARY KEY (namespace, id) ) STRICT;
-- 2.0 3.0 4.0
CREATE INDEX "shop_inbox_pending" ON "shop_inbox" (customer, id) WHERE error IS NULL;
-- 2.0 3.0 4.0
CREATE INDEX "shop_inbox_rejected" ON "shop_inbox" (customer, id) WHERE error IS NOT NULL;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0
CREATE INDEX ix_taskmq_changes_tick ON taskmq_changes (tick);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_connections_application ON taskmq_connections (application_id);
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_aging_turn ON taskmq_flows (queue_id, tag, code) WHERE elig=1 AND h1>9;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_due ON taskmq_flows (queue_id, blocked_until, blocked_seq) WHERE blocked_until IS NOT NULL;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_handler ON taskmq_flows (queue_id, hhandler, h1, k2, k3, code) WHERE elig=1;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_stopped ON taskmq_flows (queue_id, code, flow_id) WHERE held_by IS NOT NULL OR paused=1 OR blocked_until IS NOT NULL;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_turn ON taskmq_flows (queue_id, h1, k2, k3, code) WHERE elig=1;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_history_dead ON taskmq_history (queue_id, id) WHERE state=5;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_history_delete ON taskmq_history (delete_at);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_history_died ON taskmq_history (queue_id, finished_at, id) WHERE state=5;
-- 3.0 4.0
CREATE INDEX ix_taskmq_history_of_customer ON taskmq_history (due_customer, id) WHERE code IS NOT NULL;
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_history_tagged ON taskmq_history (id, tags) WHERE tags IS NOT NULL;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_keys_expiry ON taskmq_keys (expires_at) WHERE expires_at IS NOT NULL;
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_parked_due ON taskmq_parked (handler_id, due_rank, limit_key) WHERE owed>0;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_parked_owed ON taskmq_parked (handler_id) WHERE owed>0;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_rates_opens ON taskmq_rates (handler_id, opens_at) WHERE opens_at IS NOT NULL;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_rates_spent ON taskmq_rates (namespace, moment) WHERE n=0;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_schedules_due ON taskmq_schedules (namespace, due_at) WHERE due_at IS NOT NULL;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_sessions_environment ON taskmq_sessions (environment_id, last_seen_at);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_sessions_seen ON taskmq_sessions (last_seen_at);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_stages_look ON taskmq_stages (namespace, look_at) WHERE look_at IS NOT NULL;
-- 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_stages_runnable ON taskmq_stages (namespace, runnable_at) WHERE runnable_at IS NOT NULL;
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_again ON taskmq_tasks (queue_id, retry_at, seq) WHERE retry_at IS NOT NULL AND state=0;
-- 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_aging_turn ON taskmq_tasks (handler_id, limit_key, limit_n, rtag, s2, seq) WHERE state=3 AND aging_us>0;
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_customer ON taskmq_tasks (customer, queue_id, available_at) WHERE customer IS NOT NULL AND state=1;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_due ON taskmq_tasks (queue_id, due_at, seq) WHERE state=0;
-- 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_due_line ON taskmq_tasks (priority, queue_id, due_period, due_customer, due_at, seq) WHERE state=0 AND due_at+0<8000000000000000;
-- 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_due_order ON taskmq_tasks (code, queue_id, due_at, seq) WHERE state=0 AND due_at+0<8000000000000000 AND substr(code, 1, 1)='!';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_expiry ON taskmq_tasks (queue_id, expires_at) WHERE expires_at IS NOT NULL AND state<>2;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_lease ON taskmq_tasks (queue_id, due_at) WHERE state=2;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_line ON taskmq_tasks (lane, s1, s2, seq, handler_id) WHERE state=1;
-- 3.0 4.0
CREATE INDEX ix_taskmq_tasks_of_customer ON taskmq_tasks (due_customer, id) WHERE code IS NOT NULL;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_parked ON taskmq_tasks (handler_id, limit_key, limit_n, s1, s2, rtag, seq) WHERE state=3;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_parked_first ON taskmq_tasks (lane, handler_id, limit_key, limit_n, s1, s2, seq) WHERE state=3;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_parked_last ON taskmq_tasks (lane, handler_id, limit_key, limit_n, rtag) WHERE state=3;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_retry ON taskmq_tasks (queue_id, retry_at) WHERE retry_at IS NOT NULL AND state=1;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_run ON taskmq_tasks (run_lane) WHERE run_lane IS NOT NULL;
-- 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_step_order ON taskmq_tasks (code, queue_id, due_at, seq) WHERE state=0 AND due_at+0>=8000000000000000 AND substr(code, 1, 1)='!';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE UNIQUE INDEX ix_taskmq_tasks_id ON taskmq_tasks (id);
