-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE SEQUENCE taskmq_flow_seq START WITH 2305843009213693953 INCREMENT BY 1 NO MINVALUE NO MAXVALUE CACHE 1;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE SEQUENCE taskmq_handlers_handler_id_seq AS integer START WITH 1 INCREMENT BY 1 NO MINVALUE NO MAXVALUE CACHE 1;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE SEQUENCE taskmq_queues_queue_id_seq AS integer START WITH 1 INCREMENT BY 1 NO MINVALUE NO MAXVALUE CACHE 1;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE SEQUENCE taskmq_seq START WITH 1 INCREMENT BY 1 NO MINVALUE NO MAXVALUE CACHE 1;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE SEQUENCE taskmq_tasks_seq_seq START WITH 1 INCREMENT BY 1 NO MINVALUE NO MAXVALUE CACHE 1;
-- 2.0 3.0 4.0
CREATE TABLE shop_inbox ( id bigint NOT NULL, handler text NOT NULL, arguments jsonb DEFAULT '{}'::jsonb NOT NULL, customer text DEFAULT ''::text NOT NULL, run_after timestamp with time zone, created_at timestamp with time zone DEFAULT now() NOT NULL, error text );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_applications ( application_id character varying(32) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", created_at bigint NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_audit ( audit_id character varying(32) NOT NULL COLLATE pg_catalog."C", at bigint NOT NULL, environment_id character varying(32) COLLATE pg_catalog."C", actor character varying(64) NOT NULL COLLATE pg_catalog."C", action character varying(64) NOT NULL COLLATE pg_catalog."C", subject character varying(128) NOT NULL COLLATE pg_catalog."C", detail text );
-- 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_budgets ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", limit_key character varying(512) NOT NULL COLLATE pg_catalog."C", kept_until bigint NOT NULL, spending text NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_cancels ( task_id character varying(32) NOT NULL COLLATE pg_catalog."C", requested_at bigint NOT NULL, reason text );
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_checkpoints ( task_id character varying(32) NOT NULL COLLATE pg_catalog."C", name character varying(255) NOT NULL COLLATE pg_catalog."C", namespace character varying(64) NOT NULL COLLATE pg_catalog."C", keep_until bigint, data text NOT NULL );
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_connections ( connection_id character varying(32) NOT NULL COLLATE pg_catalog."C", application_id character varying(32) NOT NULL COLLATE pg_catalog."C", seen_at bigint NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_count_deltas ( handler_id integer NOT NULL, kind smallint NOT NULL, priority smallint NOT NULL, slot smallint NOT NULL, n bigint NOT NULL ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_counts ( handler_id integer NOT NULL, kind smallint NOT NULL, priority smallint NOT NULL, n bigint NOT NULL ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 4.0
CREATE TABLE taskmq_credit_keys ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, code character varying(255) NOT NULL COLLATE pg_catalog."C", digest character varying(32) NOT NULL COLLATE pg_catalog."C", added_at bigint NOT NULL );
-- 1.6 2.0
CREATE TABLE taskmq_customers ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", code character varying(255) NOT NULL COLLATE pg_catalog."C", paused smallint DEFAULT '0'::smallint NOT NULL, weight integer, max_running integer, rate character varying(64) COLLATE pg_catalog."C" );
-- 3.0
CREATE TABLE taskmq_customers ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", code character varying(255) NOT NULL COLLATE pg_catalog."C", paused smallint DEFAULT '0'::smallint NOT NULL, weight integer, max_running integer, rate character varying(64) COLLATE pg_catalog."C", budget character varying(64) COLLATE pg_catalog."C" );
-- 4.0
CREATE TABLE taskmq_customers ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", code character varying(255) NOT NULL COLLATE pg_catalog."C", paused smallint DEFAULT '0'::smallint NOT NULL, weight integer, max_running integer, rate character varying(64) COLLATE pg_catalog."C", budget character varying(64) COLLATE pg_catalog."C", fixed_budget character varying(64) COLLATE pg_catalog."C" );
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_endings ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", kind character varying(8) NOT NULL COLLATE pg_catalog."C", task_id character varying(32) NOT NULL COLLATE pg_catalog."C", serial integer NOT NULL, queue character varying(128) NOT NULL COLLATE pg_catalog."C", due_at bigint NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_environments ( environment_id character varying(32) NOT NULL COLLATE pg_catalog."C", namespace_id character varying(32) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", created_at bigint NOT NULL );
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_flows ( flow_id bigint NOT NULL, queue_id integer NOT NULL, code character varying(255) NOT NULL COLLATE pg_catalog."C", weight integer DEFAULT 1 NOT NULL, tag bigint DEFAULT '0'::bigint NOT NULL, h1 bigint, h2 bigint, hseq bigint, hhandler integer, k2 bigint, k3 bigint, elig smallint DEFAULT '0'::smallint NOT NULL, n_run integer DEFAULT 0 NOT NULL, n_wait integer DEFAULT 0 NOT NULL, max_running integer, p1 bigint, p2 bigint, pseq bigint, blocked_until bigint, blocked_seq bigint, held_by character varying(32) COLLATE pg_catalog."C", paused smallint DEFAULT '0'::smallint NOT NULL ) WITH (fillfactor='70', autovacuum_vacuum_threshold='2000', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 4.0
CREATE TABLE taskmq_flows ( flow_id bigint NOT NULL, queue_id integer NOT NULL, code character varying(255) NOT NULL COLLATE pg_catalog."C", weight integer DEFAULT 1 NOT NULL, tag bigint DEFAULT '0'::bigint NOT NULL, h1 bigint, h2 bigint, hseq bigint, hhandler integer, k2 bigint, k3 bigint, elig smallint DEFAULT '0'::smallint NOT NULL, n_run integer DEFAULT 0 NOT NULL, n_wait integer DEFAULT 0 NOT NULL, max_running integer, p1 bigint, p2 bigint, pseq bigint, blocked_until bigint, blocked_seq bigint, held_by character varying(32) COLLATE pg_catalog."C", paused smallint DEFAULT '0'::smallint NOT NULL, started_seq bigint, declared_weight integer, declared_max_running integer, has_customers smallint, lent_seq bigint, places text, granted text, durations text, rate character varying(64) COLLATE pg_catalog."C", declared_rate character varying(64) COLLATE pg_catalog."C", rate_usage text, budget character varying(64) COLLATE pg_catalog."C", declared_budget character varying(64) COLLATE pg_catalog."C", spending text, fixed_budget character varying(64) COLLATE pg_catalog."C", account text, tx bigint DEFAULT txid_current() NOT NULL ) WITH (fillfactor='70', autovacuum_vacuum_threshold='2000', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 3.0
CREATE TABLE taskmq_flows ( flow_id bigint NOT NULL, queue_id integer NOT NULL, code character varying(255) NOT NULL COLLATE pg_catalog."C", weight integer DEFAULT 1 NOT NULL, tag bigint DEFAULT '0'::bigint NOT NULL, h1 bigint, h2 bigint, hseq bigint, hhandler integer, k2 bigint, k3 bigint, elig smallint DEFAULT '0'::smallint NOT NULL, n_run integer DEFAULT 0 NOT NULL, n_wait integer DEFAULT 0 NOT NULL, max_running integer, p1 bigint, p2 bigint, pseq bigint, blocked_until bigint, blocked_seq bigint, held_by character varying(32) COLLATE pg_catalog."C", paused smallint DEFAULT '0'::smallint NOT NULL, started_seq bigint, declared_weight integer, declared_max_running integer, has_customers smallint, lent_seq bigint, places text, granted text, durations text, rate character varying(64) COLLATE pg_catalog."C", declared_rate character varying(64) COLLATE pg_catalog."C", rate_usage text, budget character varying(64) COLLATE pg_catalog."C", declared_budget character varying(64) COLLATE pg_catalog."C", spending text, tx bigint DEFAULT txid_current() NOT NULL ) WITH (fillfactor='70', autovacuum_vacuum_threshold='2000', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 1.3 1.4 1.5 1.6 2.0
CREATE TABLE taskmq_flows ( flow_id bigint NOT NULL, queue_id integer NOT NULL, code character varying(255) NOT NULL COLLATE pg_catalog."C", weight integer DEFAULT 1 NOT NULL, tag bigint DEFAULT '0'::bigint NOT NULL, h1 bigint, h2 bigint, hseq bigint, hhandler integer, k2 bigint, k3 bigint, elig smallint DEFAULT '0'::smallint NOT NULL, n_run integer DEFAULT 0 NOT NULL, n_wait integer DEFAULT 0 NOT NULL, max_running integer, p1 bigint, p2 bigint, pseq bigint, blocked_until bigint, blocked_seq bigint, held_by character varying(32) COLLATE pg_catalog."C", paused smallint DEFAULT '0'::smallint NOT NULL, started_seq bigint, declared_weight integer, declared_max_running integer, has_customers smallint, lent_seq bigint, places text, granted text, durations text, rate character varying(64) COLLATE pg_catalog."C", declared_rate character varying(64) COLLATE pg_catalog."C", rate_usage text, tx bigint DEFAULT txid_current() NOT NULL ) WITH (fillfactor='70', autovacuum_vacuum_threshold='2000', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 1.2
CREATE TABLE taskmq_flows ( flow_id bigint NOT NULL, queue_id integer NOT NULL, code character varying(255) NOT NULL COLLATE pg_catalog."C", weight integer DEFAULT 1 NOT NULL, tag bigint DEFAULT '0'::bigint NOT NULL, h1 bigint, h2 bigint, hseq bigint, hhandler integer, k2 bigint, k3 bigint, elig smallint DEFAULT '0'::smallint NOT NULL, n_run integer DEFAULT 0 NOT NULL, n_wait integer DEFAULT 0 NOT NULL, max_running integer, p1 bigint, p2 bigint, pseq bigint, blocked_until bigint, blocked_seq bigint, held_by character varying(32) COLLATE pg_catalog."C", paused smallint DEFAULT '0'::smallint NOT NULL, started_seq bigint, declared_weight integer, declared_max_running integer, has_customers smallint, lent_seq bigint, tx bigint DEFAULT txid_current() NOT NULL ) WITH (fillfactor='70', autovacuum_vacuum_threshold='2000', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_handlers ( handler_id integer NOT NULL, queue_id integer NOT NULL, name character varying(128) NOT NULL COLLATE pg_catalog."C", version character varying(64) NOT NULL COLLATE pg_catalog."C", keyed smallint DEFAULT '0'::smallint NOT NULL );
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_history ( id character varying(32) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, state smallint NOT NULL, seq bigint NOT NULL, priority smallint NOT NULL, aging_us bigint NOT NULL, available_at bigint NOT NULL, code character varying(255) COLLATE pg_catalog."C", pweight integer, pmax integer, epoch integer NOT NULL, attempts integer NOT NULL, max_attempts integer NOT NULL, replays integer NOT NULL, created_at bigint NOT NULL, started_at bigint, worker character varying(128) COLLATE pg_catalog."C", finished_at bigint NOT NULL, delete_at bigint NOT NULL, retention bigint, handler character varying(128) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, version character varying(64) COLLATE pg_catalog."C", limit_key character varying(512) COLLATE pg_catalog."C", limit_n integer, progress text, idem_key character varying(512) COLLATE pg_catalog."C", digest character varying(32) COLLATE pg_catalog."C", key_mode smallint DEFAULT '0'::smallint NOT NULL, tags text, attempt_log text, reason character varying(128) COLLATE pg_catalog."C", error text, traceback text, result text, body text NOT NULL ) WITH (autovacuum_vacuum_scale_factor='0.02');
-- 1.2
CREATE TABLE taskmq_history ( id character varying(32) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, state smallint NOT NULL, seq bigint NOT NULL, priority smallint NOT NULL, aging_us bigint NOT NULL, available_at bigint NOT NULL, code character varying(255) COLLATE pg_catalog."C", pweight integer, pmax integer, epoch integer NOT NULL, attempts integer NOT NULL, max_attempts integer NOT NULL, replays integer NOT NULL, created_at bigint NOT NULL, started_at bigint, worker character varying(128) COLLATE pg_catalog."C", finished_at bigint NOT NULL, delete_at bigint NOT NULL, retention bigint, handler character varying(128) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, version character varying(64) COLLATE pg_catalog."C", limit_key character varying(512) COLLATE pg_catalog."C", limit_n integer, progress text, idem_key character varying(512) COLLATE pg_catalog."C", digest character varying(32) COLLATE pg_catalog."C", key_mode smallint DEFAULT '0'::smallint NOT NULL, tags text, attempt_log text, reason character varying(128) COLLATE pg_catalog."C", error text, traceback text, result text, body text NOT NULL, customer character varying(255) COLLATE pg_catalog."C" ) WITH (autovacuum_vacuum_scale_factor='0.02');
-- 1.3 1.4 1.5
CREATE TABLE taskmq_history ( id character varying(32) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, state smallint NOT NULL, seq bigint NOT NULL, priority smallint NOT NULL, aging_us bigint NOT NULL, available_at bigint NOT NULL, code character varying(255) COLLATE pg_catalog."C", pweight integer, pmax integer, epoch integer NOT NULL, attempts integer NOT NULL, max_attempts integer NOT NULL, replays integer NOT NULL, created_at bigint NOT NULL, started_at bigint, worker character varying(128) COLLATE pg_catalog."C", finished_at bigint NOT NULL, delete_at bigint NOT NULL, retention bigint, handler character varying(128) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, version character varying(64) COLLATE pg_catalog."C", limit_key character varying(512) COLLATE pg_catalog."C", limit_n integer, progress text, idem_key character varying(512) COLLATE pg_catalog."C", digest character varying(32) COLLATE pg_catalog."C", key_mode smallint DEFAULT '0'::smallint NOT NULL, tags text, attempt_log text, reason character varying(128) COLLATE pg_catalog."C", error text, traceback text, result text, body text NOT NULL, customer character varying(255) COLLATE pg_catalog."C", prate character varying(64) COLLATE pg_catalog."C" ) WITH (autovacuum_vacuum_scale_factor='0.02');
-- 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_history ( id character varying(32) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, state smallint NOT NULL, seq bigint NOT NULL, priority smallint NOT NULL, aging_us bigint NOT NULL, available_at bigint NOT NULL, code character varying(255) COLLATE pg_catalog."C", pweight integer, pmax integer, epoch integer NOT NULL, attempts integer NOT NULL, max_attempts integer NOT NULL, replays integer NOT NULL, created_at bigint NOT NULL, started_at bigint, worker character varying(128) COLLATE pg_catalog."C", finished_at bigint NOT NULL, delete_at bigint NOT NULL, retention bigint, handler character varying(128) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, version character varying(64) COLLATE pg_catalog."C", limit_key character varying(512) COLLATE pg_catalog."C", limit_n integer, progress text, idem_key character varying(512) COLLATE pg_catalog."C", digest character varying(32) COLLATE pg_catalog."C", key_mode smallint DEFAULT '0'::smallint NOT NULL, tags text, attempt_log text, reason character varying(128) COLLATE pg_catalog."C", error text, traceback text, result text, body text NOT NULL, customer character varying(255) COLLATE pg_catalog."C", prate character varying(64) COLLATE pg_catalog."C", failed_retention bigint ) WITH (autovacuum_vacuum_scale_factor='0.02');
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_keys ( queue_id integer NOT NULL, idem_key character varying(512) NOT NULL COLLATE pg_catalog."C", task_id character varying(32) NOT NULL COLLATE pg_catalog."C", digest character varying(32) NOT NULL COLLATE pg_catalog."C", expires_at bigint );
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_limit_settings ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", revision bigint NOT NULL, rules text NOT NULL, sources text NOT NULL );
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_limits ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", limit_key character varying(512) NOT NULL COLLATE pg_catalog."C", running integer NOT NULL );
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_limits ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", limit_key character varying(512) NOT NULL COLLATE pg_catalog."C", running integer NOT NULL, line text, tx bigint DEFAULT 0 NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_locks ( name character varying(128) NOT NULL COLLATE pg_catalog."C", owner character varying(128) NOT NULL COLLATE pg_catalog."C", expires_at bigint NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_migrations ( version integer NOT NULL, name character varying(128) NOT NULL, applied_at bigint NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_namespaces ( namespace_id character varying(32) NOT NULL COLLATE pg_catalog."C", application_id character varying(32) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", created_at bigint NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2
CREATE TABLE taskmq_parked ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", limit_key character varying(512) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, n integer NOT NULL, parked integer NOT NULL, owed integer NOT NULL, v bigint NOT NULL, j bigint NOT NULL );
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_parked ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", limit_key character varying(512) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, n integer NOT NULL, parked integer NOT NULL, owed integer NOT NULL, v bigint NOT NULL, j bigint NOT NULL, due_rank bigint DEFAULT '0'::bigint );
-- 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_paused_handlers ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", handler character varying(128) NOT NULL COLLATE pg_catalog."C" );
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_push_targets ( queue_id character varying(32) NOT NULL COLLATE pg_catalog."C", environment_id character varying(32) NOT NULL COLLATE pg_catalog."C", settings text NOT NULL, secrets text NOT NULL, trouble text, created_at bigint NOT NULL );
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_queues ( queue_id integer NOT NULL, namespace character varying(64) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", aging_us bigint DEFAULT '0'::bigint NOT NULL, weight double precision DEFAULT '1'::double precision NOT NULL, served double precision DEFAULT '0'::double precision NOT NULL, v bigint DEFAULT '0'::bigint NOT NULL, j bigint DEFAULT '0'::bigint NOT NULL, utag bigint DEFAULT '0'::bigint NOT NULL, ulive smallint DEFAULT '0'::smallint NOT NULL, flows integer DEFAULT 0 NOT NULL, paused smallint DEFAULT '0'::smallint NOT NULL, max_running integer, max_queued integer, rate text, level bigint, level_at bigint DEFAULT '0'::bigint NOT NULL, open_at bigint, limited smallint DEFAULT '0'::smallint NOT NULL, hold smallint DEFAULT '0'::smallint NOT NULL, lease_us bigint, config text ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 1.2
CREATE TABLE taskmq_queues ( queue_id integer NOT NULL, namespace character varying(64) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", aging_us bigint DEFAULT '0'::bigint NOT NULL, weight double precision DEFAULT '1'::double precision NOT NULL, served double precision DEFAULT '0'::double precision NOT NULL, v bigint DEFAULT '0'::bigint NOT NULL, j bigint DEFAULT '0'::bigint NOT NULL, utag bigint DEFAULT '0'::bigint NOT NULL, ulive smallint DEFAULT '0'::smallint NOT NULL, flows integer DEFAULT 0 NOT NULL, paused smallint DEFAULT '0'::smallint NOT NULL, max_running integer, max_queued integer, rate text, level bigint, level_at bigint DEFAULT '0'::bigint NOT NULL, open_at bigint, limited smallint DEFAULT '0'::smallint NOT NULL, hold smallint DEFAULT '0'::smallint NOT NULL, lease_us bigint, config text, clocks text, utags text ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 1.3
CREATE TABLE taskmq_queues ( queue_id integer NOT NULL, namespace character varying(64) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", aging_us bigint DEFAULT '0'::bigint NOT NULL, weight double precision DEFAULT '1'::double precision NOT NULL, served double precision DEFAULT '0'::double precision NOT NULL, v bigint DEFAULT '0'::bigint NOT NULL, j bigint DEFAULT '0'::bigint NOT NULL, utag bigint DEFAULT '0'::bigint NOT NULL, ulive smallint DEFAULT '0'::smallint NOT NULL, flows integer DEFAULT 0 NOT NULL, paused smallint DEFAULT '0'::smallint NOT NULL, max_running integer, max_queued integer, rate text, level bigint, level_at bigint DEFAULT '0'::bigint NOT NULL, open_at bigint, limited smallint DEFAULT '0'::smallint NOT NULL, hold smallint DEFAULT '0'::smallint NOT NULL, lease_us bigint, config text, clocks text, utags text, share character varying(16) COLLATE pg_catalog."C", durations text, granted text, set_aside text ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 3.0
CREATE TABLE taskmq_queues ( queue_id integer NOT NULL, namespace character varying(64) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", aging_us bigint DEFAULT '0'::bigint NOT NULL, weight double precision DEFAULT '1'::double precision NOT NULL, served double precision DEFAULT '0'::double precision NOT NULL, v bigint DEFAULT '0'::bigint NOT NULL, j bigint DEFAULT '0'::bigint NOT NULL, utag bigint DEFAULT '0'::bigint NOT NULL, ulive smallint DEFAULT '0'::smallint NOT NULL, flows integer DEFAULT 0 NOT NULL, paused smallint DEFAULT '0'::smallint NOT NULL, max_running integer, max_queued integer, rate text, level bigint, level_at bigint DEFAULT '0'::bigint NOT NULL, open_at bigint, limited smallint DEFAULT '0'::smallint NOT NULL, hold smallint DEFAULT '0'::smallint NOT NULL, lease_us bigint, config text, clocks text, utags text, share character varying(16) COLLATE pg_catalog."C", durations text, granted text, set_aside text, partition_plan text, partition_budget character varying(64) COLLATE pg_catalog."C", plan_rollout text, has_inherited integer, last_inherited character varying(255) COLLATE pg_catalog."C" ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 4.0
CREATE TABLE taskmq_queues ( queue_id integer NOT NULL, namespace character varying(64) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", aging_us bigint DEFAULT '0'::bigint NOT NULL, weight double precision DEFAULT '1'::double precision NOT NULL, served double precision DEFAULT '0'::double precision NOT NULL, v bigint DEFAULT '0'::bigint NOT NULL, j bigint DEFAULT '0'::bigint NOT NULL, utag bigint DEFAULT '0'::bigint NOT NULL, ulive smallint DEFAULT '0'::smallint NOT NULL, flows integer DEFAULT 0 NOT NULL, paused smallint DEFAULT '0'::smallint NOT NULL, max_running integer, max_queued integer, rate text, level bigint, level_at bigint DEFAULT '0'::bigint NOT NULL, open_at bigint, limited smallint DEFAULT '0'::smallint NOT NULL, hold smallint DEFAULT '0'::smallint NOT NULL, lease_us bigint, config text, clocks text, utags text, share character varying(16) COLLATE pg_catalog."C", durations text, granted text, set_aside text, partition_plan text, partition_budget character varying(64) COLLATE pg_catalog."C", plan_rollout text, has_inherited integer, last_inherited character varying(255) COLLATE pg_catalog."C", partition_fixed_budget character varying(64) COLLATE pg_catalog."C" ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 1.4 1.5
CREATE TABLE taskmq_queues ( queue_id integer NOT NULL, namespace character varying(64) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", aging_us bigint DEFAULT '0'::bigint NOT NULL, weight double precision DEFAULT '1'::double precision NOT NULL, served double precision DEFAULT '0'::double precision NOT NULL, v bigint DEFAULT '0'::bigint NOT NULL, j bigint DEFAULT '0'::bigint NOT NULL, utag bigint DEFAULT '0'::bigint NOT NULL, ulive smallint DEFAULT '0'::smallint NOT NULL, flows integer DEFAULT 0 NOT NULL, paused smallint DEFAULT '0'::smallint NOT NULL, max_running integer, max_queued integer, rate text, level bigint, level_at bigint DEFAULT '0'::bigint NOT NULL, open_at bigint, limited smallint DEFAULT '0'::smallint NOT NULL, hold smallint DEFAULT '0'::smallint NOT NULL, lease_us bigint, config text, clocks text, utags text, share character varying(16) COLLATE pg_catalog."C", durations text, granted text, set_aside text, partition_plan text, plan_rollout text ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 1.6 2.0
CREATE TABLE taskmq_queues ( queue_id integer NOT NULL, namespace character varying(64) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", aging_us bigint DEFAULT '0'::bigint NOT NULL, weight double precision DEFAULT '1'::double precision NOT NULL, served double precision DEFAULT '0'::double precision NOT NULL, v bigint DEFAULT '0'::bigint NOT NULL, j bigint DEFAULT '0'::bigint NOT NULL, utag bigint DEFAULT '0'::bigint NOT NULL, ulive smallint DEFAULT '0'::smallint NOT NULL, flows integer DEFAULT 0 NOT NULL, paused smallint DEFAULT '0'::smallint NOT NULL, max_running integer, max_queued integer, rate text, level bigint, level_at bigint DEFAULT '0'::bigint NOT NULL, open_at bigint, limited smallint DEFAULT '0'::smallint NOT NULL, hold smallint DEFAULT '0'::smallint NOT NULL, lease_us bigint, config text, clocks text, utags text, share character varying(16) COLLATE pg_catalog."C", durations text, granted text, set_aside text, partition_plan text, plan_rollout text, has_inherited integer, last_inherited character varying(255) COLLATE pg_catalog."C" ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_quotas ( application_id character varying(32) NOT NULL COLLATE pg_catalog."C", name character varying(32) NOT NULL COLLATE pg_catalog."C", most integer, per_us bigint, burst integer, booked bigint NOT NULL, revision integer NOT NULL ) WITH (fillfactor='20', autovacuum_vacuum_threshold='200', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_rates ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", limit_key character varying(512) NOT NULL COLLATE pg_catalog."C", n integer NOT NULL, moment bigint NOT NULL, handler_id integer, terms character varying(40) COLLATE pg_catalog."C", opens_at bigint );
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_samples ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", slot integer NOT NULL, data text NOT NULL );
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_schedules ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", queue character varying(128) NOT NULL COLLATE pg_catalog."C", revision bigint NOT NULL, due_at bigint, versions text NOT NULL, body text NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_schema ( version integer NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_secrets ( name character varying(64) NOT NULL COLLATE pg_catalog."C", value character varying(128) NOT NULL COLLATE pg_catalog."C" );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_server_queues ( queue_id character varying(32) NOT NULL COLLATE pg_catalog."C", environment_id character varying(32) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", alias character varying(128) COLLATE pg_catalog."C", settings text NOT NULL, revision integer NOT NULL, applied integer NOT NULL, created_at bigint NOT NULL, deleted_at bigint );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_sessions ( session_id character varying(32) NOT NULL COLLATE pg_catalog."C", environment_id character varying(32) NOT NULL COLLATE pg_catalog."C", worker_id character varying(128) NOT NULL COLLATE pg_catalog."C", node character varying(128) NOT NULL COLLATE pg_catalog."C", info text NOT NULL, connected_at bigint NOT NULL, last_seen_at bigint NOT NULL, ended_at bigint );
-- 0.1 1.0 1.1 1.2 1.3 1.4
CREATE TABLE taskmq_stages ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", workflow character varying(32) NOT NULL COLLATE pg_catalog."C", first integer NOT NULL, last integer NOT NULL, size integer NOT NULL, waits integer NOT NULL, opens text, root character varying(32) COLLATE pg_catalog."C", look_at bigint );
-- 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_stages ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", workflow character varying(32) NOT NULL COLLATE pg_catalog."C", first integer NOT NULL, last integer NOT NULL, size integer NOT NULL, waits integer NOT NULL, opens text, root character varying(32) COLLATE pg_catalog."C", look_at bigint, runnable_at bigint, min_seq bigint, max_seq bigint );
-- 0.1 0.1-first 1.0 1.1
CREATE TABLE taskmq_tasks ( seq bigint NOT NULL, id character varying(32) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, state smallint NOT NULL, lane bigint, priority smallint DEFAULT '0'::smallint NOT NULL, aging_us bigint DEFAULT '0'::bigint NOT NULL, available_at bigint NOT NULL, dispatch_at bigint GENERATED ALWAYS AS ((available_at - (priority * aging_us))) STORED, s1 bigint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (available_at - (priority * aging_us)) ELSE ((9 - priority))::bigint END) STORED, s2 smallint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (priority)::integer ELSE 0 END) STORED, due_at bigint, retry_at bigint, code character varying(255) COLLATE pg_catalog."C", pweight integer, pmax integer, epoch integer DEFAULT 0 NOT NULL, attempts integer DEFAULT 0 NOT NULL, max_attempts integer NOT NULL, blamed integer DEFAULT 0 NOT NULL, expiries integer DEFAULT 0 NOT NULL, batch bigint, "position" integer, run_lane bigint, started smallint DEFAULT '0'::smallint NOT NULL, started_at bigint, worker character varying(128) COLLATE pg_catalog."C", cancel_requested smallint DEFAULT '0'::smallint NOT NULL, replays integer DEFAULT 0 NOT NULL, created_at bigint NOT NULL, expires_at bigint, deadline_at bigint, retention bigint, handler character varying(128) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, version character varying(64) COLLATE pg_catalog."C", limit_key character varying(512) COLLATE pg_catalog."C", limit_n integer, rtag bigint, progress text, idem_key character varying(512) COLLATE pg_catalog."C", digest character varying(32) COLLATE pg_catalog."C", key_mode smallint DEFAULT '0'::smallint NOT NULL, tags text, attempt_log text, body text NOT NULL, CONSTRAINT ck_taskmq_tasks_priority CHECK (((priority >= 0) AND (priority <= 9))), CONSTRAINT ck_taskmq_tasks_state CHECK (((state >= 0) AND (state <= 3))) ) WITH (fillfactor='85', autovacuum_vacuum_threshold='10000', autovacuum_vacuum_insert_scale_factor='0.1', autovacuum_analyze_scale_factor='0.2', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 1.6 2.0
CREATE TABLE taskmq_tasks ( seq bigint NOT NULL, id character varying(32) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, state smallint NOT NULL, lane bigint, priority smallint DEFAULT '0'::smallint NOT NULL, aging_us bigint DEFAULT '0'::bigint NOT NULL, available_at bigint NOT NULL, dispatch_at bigint GENERATED ALWAYS AS ((available_at - (priority * aging_us))) STORED, s1 bigint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (available_at - (priority * aging_us)) ELSE ((9 - priority))::bigint END) STORED, s2 smallint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (priority)::integer ELSE 0 END) STORED, due_at bigint, retry_at bigint, code character varying(255) COLLATE pg_catalog."C", pweight integer, pmax integer, epoch integer DEFAULT 0 NOT NULL, attempts integer DEFAULT 0 NOT NULL, max_attempts integer NOT NULL, blamed integer DEFAULT 0 NOT NULL, expiries integer DEFAULT 0 NOT NULL, batch bigint, "position" integer, run_lane bigint, started smallint DEFAULT '0'::smallint NOT NULL, started_at bigint, worker character varying(128) COLLATE pg_catalog."C", cancel_requested smallint DEFAULT '0'::smallint NOT NULL, replays integer DEFAULT 0 NOT NULL, created_at bigint NOT NULL, expires_at bigint, deadline_at bigint, retention bigint, handler character varying(128) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, version character varying(64) COLLATE pg_catalog."C", limit_key character varying(512) COLLATE pg_catalog."C", limit_n integer, rtag bigint, progress text, idem_key character varying(512) COLLATE pg_catalog."C", digest character varying(32) COLLATE pg_catalog."C", key_mode smallint DEFAULT '0'::smallint NOT NULL, tags text, attempt_log text, body text NOT NULL, customer character varying(255) COLLATE pg_catalog."C", prate character varying(64) COLLATE pg_catalog."C", failed_retention bigint, tx bigint DEFAULT txid_current() NOT NULL, CONSTRAINT ck_taskmq_tasks_priority CHECK (((priority >= 0) AND (priority <= 9))), CONSTRAINT ck_taskmq_tasks_state CHECK (((state >= 0) AND (state <= 3))) ) WITH (fillfactor='85', autovacuum_vacuum_threshold='10000', autovacuum_vacuum_insert_scale_factor='0.1', autovacuum_analyze_scale_factor='0.2', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 1.3 1.4 1.5
CREATE TABLE taskmq_tasks ( seq bigint NOT NULL, id character varying(32) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, state smallint NOT NULL, lane bigint, priority smallint DEFAULT '0'::smallint NOT NULL, aging_us bigint DEFAULT '0'::bigint NOT NULL, available_at bigint NOT NULL, dispatch_at bigint GENERATED ALWAYS AS ((available_at - (priority * aging_us))) STORED, s1 bigint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (available_at - (priority * aging_us)) ELSE ((9 - priority))::bigint END) STORED, s2 smallint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (priority)::integer ELSE 0 END) STORED, due_at bigint, retry_at bigint, code character varying(255) COLLATE pg_catalog."C", pweight integer, pmax integer, epoch integer DEFAULT 0 NOT NULL, attempts integer DEFAULT 0 NOT NULL, max_attempts integer NOT NULL, blamed integer DEFAULT 0 NOT NULL, expiries integer DEFAULT 0 NOT NULL, batch bigint, "position" integer, run_lane bigint, started smallint DEFAULT '0'::smallint NOT NULL, started_at bigint, worker character varying(128) COLLATE pg_catalog."C", cancel_requested smallint DEFAULT '0'::smallint NOT NULL, replays integer DEFAULT 0 NOT NULL, created_at bigint NOT NULL, expires_at bigint, deadline_at bigint, retention bigint, handler character varying(128) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, version character varying(64) COLLATE pg_catalog."C", limit_key character varying(512) COLLATE pg_catalog."C", limit_n integer, rtag bigint, progress text, idem_key character varying(512) COLLATE pg_catalog."C", digest character varying(32) COLLATE pg_catalog."C", key_mode smallint DEFAULT '0'::smallint NOT NULL, tags text, attempt_log text, body text NOT NULL, customer character varying(255) COLLATE pg_catalog."C", prate character varying(64) COLLATE pg_catalog."C", tx bigint DEFAULT txid_current() NOT NULL, CONSTRAINT ck_taskmq_tasks_priority CHECK (((priority >= 0) AND (priority <= 9))), CONSTRAINT ck_taskmq_tasks_state CHECK (((state >= 0) AND (state <= 3))) ) WITH (fillfactor='85', autovacuum_vacuum_threshold='10000', autovacuum_vacuum_insert_scale_factor='0.1', autovacuum_analyze_scale_factor='0.2', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 1.2
CREATE TABLE taskmq_tasks ( seq bigint NOT NULL, id character varying(32) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, state smallint NOT NULL, lane bigint, priority smallint DEFAULT '0'::smallint NOT NULL, aging_us bigint DEFAULT '0'::bigint NOT NULL, available_at bigint NOT NULL, dispatch_at bigint GENERATED ALWAYS AS ((available_at - (priority * aging_us))) STORED, s1 bigint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (available_at - (priority * aging_us)) ELSE ((9 - priority))::bigint END) STORED, s2 smallint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (priority)::integer ELSE 0 END) STORED, due_at bigint, retry_at bigint, code character varying(255) COLLATE pg_catalog."C", pweight integer, pmax integer, epoch integer DEFAULT 0 NOT NULL, attempts integer DEFAULT 0 NOT NULL, max_attempts integer NOT NULL, blamed integer DEFAULT 0 NOT NULL, expiries integer DEFAULT 0 NOT NULL, batch bigint, "position" integer, run_lane bigint, started smallint DEFAULT '0'::smallint NOT NULL, started_at bigint, worker character varying(128) COLLATE pg_catalog."C", cancel_requested smallint DEFAULT '0'::smallint NOT NULL, replays integer DEFAULT 0 NOT NULL, created_at bigint NOT NULL, expires_at bigint, deadline_at bigint, retention bigint, handler character varying(128) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, version character varying(64) COLLATE pg_catalog."C", limit_key character varying(512) COLLATE pg_catalog."C", limit_n integer, rtag bigint, progress text, idem_key character varying(512) COLLATE pg_catalog."C", digest character varying(32) COLLATE pg_catalog."C", key_mode smallint DEFAULT '0'::smallint NOT NULL, tags text, attempt_log text, body text NOT NULL, customer character varying(255) COLLATE pg_catalog."C", tx bigint DEFAULT txid_current() NOT NULL, CONSTRAINT ck_taskmq_tasks_priority CHECK (((priority >= 0) AND (priority <= 9))), CONSTRAINT ck_taskmq_tasks_state CHECK (((state >= 0) AND (state <= 3))) ) WITH (fillfactor='85', autovacuum_vacuum_threshold='10000', autovacuum_vacuum_insert_scale_factor='0.1', autovacuum_analyze_scale_factor='0.2', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 3.0 4.0
CREATE TABLE taskmq_tasks ( seq bigint NOT NULL, id character varying(32) NOT NULL COLLATE pg_catalog."C", queue_id integer NOT NULL, state smallint NOT NULL, lane bigint, priority smallint DEFAULT '0'::smallint NOT NULL, aging_us bigint DEFAULT '0'::bigint NOT NULL, available_at bigint NOT NULL, dispatch_at bigint, s1 bigint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (available_at - (priority * aging_us)) ELSE ((9 - priority))::bigint END) STORED, s2 smallint GENERATED ALWAYS AS ( CASE WHEN (aging_us > 0) THEN (priority)::integer ELSE 0 END) STORED, due_at bigint, retry_at bigint, code character varying(255) COLLATE pg_catalog."C", pweight integer, pmax integer, epoch integer DEFAULT 0 NOT NULL, attempts integer DEFAULT 0 NOT NULL, max_attempts integer NOT NULL, blamed integer DEFAULT 0 NOT NULL, expiries integer DEFAULT 0 NOT NULL, batch bigint, "position" integer, run_lane bigint, started smallint DEFAULT '0'::smallint NOT NULL, started_at bigint, worker character varying(128) COLLATE pg_catalog."C", cancel_requested smallint DEFAULT '0'::smallint NOT NULL, replays integer DEFAULT 0 NOT NULL, created_at bigint NOT NULL, expires_at bigint, deadline_at bigint, retention bigint, handler character varying(128) NOT NULL COLLATE pg_catalog."C", handler_id integer NOT NULL, version character varying(64) COLLATE pg_catalog."C", limit_key character varying(512) COLLATE pg_catalog."C", limit_n integer, rtag bigint, progress text, idem_key character varying(512) COLLATE pg_catalog."C", digest character varying(32) COLLATE pg_catalog."C", key_mode smallint DEFAULT '0'::smallint NOT NULL, tags text, attempt_log text, body text NOT NULL, customer character varying(255) COLLATE pg_catalog."C", prate character varying(64) COLLATE pg_catalog."C", failed_retention bigint, tx bigint DEFAULT txid_current() NOT NULL, CONSTRAINT ck_taskmq_tasks_priority CHECK (((priority >= 0) AND (priority <= 9))) ) WITH (fillfactor='85', autovacuum_vacuum_threshold='10000', autovacuum_vacuum_insert_scale_factor='0.1', autovacuum_analyze_scale_factor='0.2', autovacuum_vacuum_scale_factor='0', autovacuum_vacuum_cost_delay='0');
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_tokens ( token_id character varying(16) NOT NULL COLLATE pg_catalog."C", environment_id character varying(32) NOT NULL COLLATE pg_catalog."C", name character varying(128) NOT NULL COLLATE pg_catalog."C", secret_sha256 character varying(64) NOT NULL COLLATE pg_catalog."C", scopes text NOT NULL, created_at bigint NOT NULL, expires_at bigint, revoked_at bigint );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TABLE taskmq_workers ( namespace character varying(64) NOT NULL COLLATE pg_catalog."C", id character varying(128) NOT NULL COLLATE pg_catalog."C", info text NOT NULL, expires_at bigint NOT NULL );
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE UNLOGGED TABLE taskmq_bookmarks ( server timestamp with time zone NOT NULL, kind smallint NOT NULL, owner bigint NOT NULL, since bigint NOT NULL, running bigint[] NOT NULL, lows bigint[] NOT NULL, low_seqs bigint[] NOT NULL, highs bigint[] NOT NULL, stragglers bigint[] NOT NULL );
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE UNLOGGED TABLE taskmq_calls ( posted_at bigint NOT NULL, call_id bigint NOT NULL, group_id bigint NOT NULL, request text, response text ) WITH (toast_tuple_target='8160', autovacuum_vacuum_cost_delay='0');
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE UNLOGGED TABLE taskmq_deleted_flows ( server timestamp with time zone NOT NULL, queue_id integer NOT NULL, code character varying(255) NOT NULL COLLATE pg_catalog."C", since bigint NOT NULL, running bigint[] NOT NULL );
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER SEQUENCE taskmq_handlers_handler_id_seq OWNED BY taskmq_handlers.handler_id;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER SEQUENCE taskmq_queues_queue_id_seq OWNED BY taskmq_queues.queue_id;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER SEQUENCE taskmq_tasks_seq_seq OWNED BY taskmq_tasks.seq;
-- 2.0 3.0 4.0
ALTER TABLE ONLY shop_inbox ADD CONSTRAINT shop_inbox_pkey PRIMARY KEY (id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_applications ADD CONSTRAINT taskmq_applications_pkey PRIMARY KEY (application_id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_applications ADD CONSTRAINT uq_taskmq_applications_name UNIQUE (name);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_audit ADD CONSTRAINT taskmq_audit_pkey PRIMARY KEY (audit_id);
-- 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_budgets ADD CONSTRAINT taskmq_budgets_pkey PRIMARY KEY (namespace, limit_key);
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_calls ADD CONSTRAINT taskmq_calls_pkey PRIMARY KEY (posted_at, call_id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_cancels ADD CONSTRAINT taskmq_cancels_pkey PRIMARY KEY (task_id);
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_checkpoints ADD CONSTRAINT taskmq_checkpoints_pkey PRIMARY KEY (task_id, name);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_connections ADD CONSTRAINT taskmq_connections_pkey PRIMARY KEY (connection_id);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_count_deltas ADD CONSTRAINT taskmq_count_deltas_pkey PRIMARY KEY (handler_id, kind, priority, slot) WITH (deduplicate_items=off);
-- 0.1 0.1-first 1.0 1.1
ALTER TABLE ONLY taskmq_count_deltas ADD CONSTRAINT taskmq_count_deltas_pkey PRIMARY KEY (handler_id, kind, priority, slot);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_counts ADD CONSTRAINT taskmq_counts_pkey PRIMARY KEY (handler_id, kind, priority) WITH (deduplicate_items=off);
-- 0.1 0.1-first 1.0 1.1
ALTER TABLE ONLY taskmq_counts ADD CONSTRAINT taskmq_counts_pkey PRIMARY KEY (handler_id, kind, priority);
-- 4.0
ALTER TABLE ONLY taskmq_credit_keys ADD CONSTRAINT taskmq_credit_keys_pkey PRIMARY KEY (namespace, queue_id, code, digest);
-- 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_customers ADD CONSTRAINT taskmq_customers_pkey PRIMARY KEY (namespace, code);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_endings ADD CONSTRAINT taskmq_endings_pkey PRIMARY KEY (namespace, kind, task_id, serial);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_environments ADD CONSTRAINT taskmq_environments_pkey PRIMARY KEY (environment_id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_environments ADD CONSTRAINT uq_taskmq_environments_name UNIQUE (namespace_id, name);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_flows ADD CONSTRAINT taskmq_flows_pkey PRIMARY KEY (flow_id) WITH (deduplicate_items=off);
-- 0.1 0.1-first 1.0 1.1
ALTER TABLE ONLY taskmq_flows ADD CONSTRAINT taskmq_flows_pkey PRIMARY KEY (flow_id);
-- 0.1 0.1-first 1.0 1.1
ALTER TABLE ONLY taskmq_flows ADD CONSTRAINT uq_taskmq_flows_code UNIQUE (queue_id, code);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_handlers ADD CONSTRAINT taskmq_handlers_pkey PRIMARY KEY (handler_id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_handlers ADD CONSTRAINT uq_taskmq_handlers_name UNIQUE (queue_id, name, version, keyed);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_handlers ALTER COLUMN handler_id SET DEFAULT nextval('taskmq_handlers_handler_id_seq'::regclass);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_history ADD CONSTRAINT taskmq_history_pkey PRIMARY KEY (id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_keys ADD CONSTRAINT taskmq_keys_pkey PRIMARY KEY (queue_id, idem_key);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_limit_settings ADD CONSTRAINT taskmq_limit_settings_pkey PRIMARY KEY (namespace);
-- 0.1 0.1-first 1.0 1.1
ALTER TABLE ONLY taskmq_limits ADD CONSTRAINT taskmq_limits_pkey PRIMARY KEY (namespace, limit_key);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_limits ADD CONSTRAINT taskmq_limits_pkey PRIMARY KEY (namespace, limit_key, tx) WITH (deduplicate_items=off);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_locks ADD CONSTRAINT taskmq_locks_pkey PRIMARY KEY (name);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_migrations ADD CONSTRAINT taskmq_migrations_pkey PRIMARY KEY (version);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_namespaces ADD CONSTRAINT taskmq_namespaces_pkey PRIMARY KEY (namespace_id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_namespaces ADD CONSTRAINT uq_taskmq_namespaces_name UNIQUE (name);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_parked ADD CONSTRAINT taskmq_parked_pkey PRIMARY KEY (namespace, limit_key, handler_id, n);
-- 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_paused_handlers ADD CONSTRAINT taskmq_paused_handlers_pkey PRIMARY KEY (namespace, handler);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_push_targets ADD CONSTRAINT taskmq_push_targets_pkey PRIMARY KEY (queue_id);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_queues ADD CONSTRAINT taskmq_queues_pkey PRIMARY KEY (queue_id) WITH (deduplicate_items=off);
-- 0.1 0.1-first 1.0 1.1
ALTER TABLE ONLY taskmq_queues ADD CONSTRAINT taskmq_queues_pkey PRIMARY KEY (queue_id);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_queues ADD CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name) WITH (deduplicate_items=off);
-- 0.1 0.1-first 1.0 1.1
ALTER TABLE ONLY taskmq_queues ADD CONSTRAINT uq_taskmq_queues_name UNIQUE (namespace, name);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_queues ALTER COLUMN queue_id SET DEFAULT nextval('taskmq_queues_queue_id_seq'::regclass);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_quotas ADD CONSTRAINT taskmq_quotas_pkey PRIMARY KEY (application_id, name);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_rates ADD CONSTRAINT taskmq_rates_pkey PRIMARY KEY (namespace, limit_key, n);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_samples ADD CONSTRAINT taskmq_samples_pkey PRIMARY KEY (namespace, slot);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_schedules ADD CONSTRAINT taskmq_schedules_pkey PRIMARY KEY (namespace, name);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_schema ADD CONSTRAINT taskmq_schema_pkey PRIMARY KEY (version);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_secrets ADD CONSTRAINT taskmq_secrets_pkey PRIMARY KEY (name);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_server_queues ADD CONSTRAINT taskmq_server_queues_pkey PRIMARY KEY (queue_id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_server_queues ADD CONSTRAINT uq_taskmq_server_queues_alias UNIQUE (environment_id, alias);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_sessions ADD CONSTRAINT taskmq_sessions_pkey PRIMARY KEY (session_id);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_stages ADD CONSTRAINT taskmq_stages_pkey PRIMARY KEY (namespace, workflow, first);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_tasks ADD CONSTRAINT taskmq_tasks_pkey PRIMARY KEY (seq);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_tasks ALTER COLUMN seq SET DEFAULT nextval('taskmq_tasks_seq_seq'::regclass);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_tokens ADD CONSTRAINT taskmq_tokens_pkey PRIMARY KEY (token_id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
ALTER TABLE ONLY taskmq_workers ADD CONSTRAINT taskmq_workers_pkey PRIMARY KEY (namespace, id);
-- 2.0 3.0 4.0
ALTER TABLE shop_inbox ALTER COLUMN id ADD GENERATED ALWAYS AS IDENTITY ( SEQUENCE NAME shop_inbox_id_seq START WITH 1 INCREMENT BY 1 NO MINVALUE NO MAXVALUE CACHE 1 );
-- 4.0
CREATE FUNCTION taskmq_append(schema_name text, database_identity text, guard_names text, key_rows text, task_rows text, count_rows text, key_count integer, is_long boolean) RETURNS void LANGUAGE plpgsql SET search_path TO 'pg_catalog' SET plan_cache_mode TO 'force_generic_plan' SET enable_seqscan TO 'off' SET jit TO 'off' AS $$ DECLARE isolation_level text = current_setting('transaction_isolation'); unused text; own_slot int; added_keys tid[]; BEGIN unused = set_config('search_path', convert_from(decode(schema_name, 'base64'), 'UTF8'), true) || set_config('taskmq.transaction', '', true); IF extract(epoch FROM pg_postmaster_start_time())::text || ' ' || current_database()<>convert_from(decode(database_identity, 'base64'), 'UTF8') OR is_long AND coalesce(nullif(current_setting('taskmq.calls', true), ''), '0')::int<32 THEN RETURN; END IF; PERFORM pg_advisory_xact_lock_shared(hashtextextended(n, 0)) FROM json_array_elements_text(convert_from(decode(guard_names, 'base64'), 'UTF8')::json) n; IF task_rows IS NULL THEN RETURN; END IF; IF isolation_level='read committed' THEN PERFORM FROM json_to_recordset(convert_from(decode(count_rows, 'base64'), 'UTF8')::json) AS r(handler_id bigint, kind bigint, priority bigint, delta bigint) WHERE (SELECT 1 FROM taskmq_handlers h WHERE h.handler_id=r.handler_id) IS NULL; IF FOUND THEN RETURN; END IF; END IF; IF is_long AND isolation_level<>'serializable' THEN PERFORM FROM json_to_recordset(convert_from(decode(task_rows, 'base64'), 'UTF8')::json) AS r(seq bigint, id text, queue_id bigint, state bigint, lane bigint, priority bigint, aging_us bigint, available_at bigint, max_attempts bigint, created_at bigint, handler text, handler_id bigint, body text, code text, pweight bigint, pmax bigint, version text, limit_key text, limit_n bigint, due_at bigint, expires_at bigint, deadline_at bigint, retention bigint, idem_key text, key_mode bigint, digest text, tags text, epoch bigint, attempts bigint, customer text, prate text, failed_retention bigint) WHERE (SELECT 1 FROM taskmq_tasks t WHERE t.id=r.id) IS NOT NULL; IF FOUND THEN RETURN; END IF; END IF; IF key_count>0 THEN IF isolation_level='serializable' THEN RETURN; END IF; PERFORM FROM json_to_recordset(convert_from(decode(key_rows, 'base64'), 'UTF8')::json) AS r(queue_id bigint, idem_key text, task_id text, digest text, expires_at bigint) WHERE (SELECT 1 FROM taskmq_keys k WHERE k.queue_id=r.queue_id AND k.idem_key=r.idem_key LIMIT 1) IS NOT NULL; IF FOUND THEN RETURN; END IF; WITH added AS (INSERT INTO taskmq_keys(queue_id, idem_key, task_id, digest, expires_at) SELECT * FROM json_to_recordset(convert_from(decode(key_rows, 'base64'), 'UTF8')::json) AS r(queue_id bigint, idem_key text, task_id text, digest text, expires_at bigint) ON CONFLICT DO NOTHING RETURNING ctid) SELECT ARRAY(SELECT ctid FROM added) INTO added_keys; IF cardinality(added_keys)<key_count THEN DELETE FROM taskmq_keys WHERE ctid = ANY(added_keys); RETURN; END IF; END IF; unused = set_config('taskmq.calls', (coalesce(nullif(current_setting('taskmq.calls', true), ''), '0')::int+1)::text, true)::int; SELECT set_config('taskmq.slot', coalesce( CASE WHEN mod(coalesce(nullif(current_setting('taskmq.calls', true), ''), '0')::int, 1000)<>0 THEN nullif(current_setting('taskmq.slot', true), '') END, (SELECT slot::text FROM (SELECT 16+mod(pg_current_xact_id()::text::bigint+32752 -mod(coalesce(nullif(current_setting('taskmq.calls', true), ''), '0')::int/1000*257+generate_series(0, 9999), 32752), 32752)::int AS slot) s WHERE pg_try_advisory_xact_lock(7630193, slot) LIMIT 1)), true)::int INTO own_slot; INSERT INTO taskmq_tasks(seq, id, queue_id, state, lane, priority, aging_us, available_at, max_attempts, created_at, handler, handler_id, body, code, pweight, pmax, version, limit_key, limit_n, due_at, expires_at, deadline_at, retention, idem_key, key_mode, digest, tags, epoch, attempts, customer, prate, failed_retention) SELECT nextval('taskmq_seq'), id, queue_id, state, lane, priority, aging_us, available_at, max_attempts, created_at, handler, handler_id, body, code, pweight, pmax, version, limit_key, limit_n, due_at, expires_at, deadline_at, retention, idem_key, coalesce(key_mode, 0), digest, tags, coalesce(epoch, 0), coalesce(attempts, 0), customer, prate, failed_retention FROM json_to_recordset(convert_from(decode(task_rows, 'base64'), 'UTF8')::json) AS r(seq bigint, id text, queue_id bigint, state bigint, lane bigint, priority bigint, aging_us bigint, available_at bigint, max_attempts bigint, created_at bigint, handler text, handler_id bigint, body text, code text, pweight bigint, pmax bigint, version text, limit_key text, limit_n bigint, due_at bigint, expires_at bigint, deadline_at bigint, retention bigint, idem_key text, key_mode bigint, digest text, tags text, epoch bigint, attempts bigint, customer text, prate text, failed_retention bigint); INSERT INTO taskmq_count_deltas AS c(handler_id, kind, priority, n, slot) SELECT *, own_slot FROM json_to_recordset(convert_from(decode(count_rows, 'base64'), 'UTF8')::json) AS r(handler_id bigint, kind bigint, priority bigint, delta bigint) ON CONFLICT (handler_id, kind, priority, slot) DO UPDATE SET n=c.n+excluded.n; unused = set_config('taskmq.transaction', pg_current_xact_id()::text, true); END$$;
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE FUNCTION taskmq_await_response(bigint, bigint, bigint) RETURNS void LANGUAGE plpgsql AS $_$BEGIN PERFORM pg_advisory_xact_lock($3); PERFORM FROM taskmq_calls WHERE posted_at=$1 AND call_id=$2 AND response IS NULL; IF NOT FOUND THEN RAISE 'answered'; END IF; EXCEPTION WHEN raise_exception THEN RETURN; END$_$;
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE FUNCTION taskmq_stamp() RETURNS trigger LANGUAGE plpgsql AS $_$BEGIN EXECUTE 'UPDATE ' || TG_RELID::regclass || ' SET tx=txid_current() WHERE ctid=$1' USING NEW.ctid; RETURN NULL; END$_$;
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_bookmarks_last ON taskmq_bookmarks USING btree (server, kind, owner, since);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_connections_application ON taskmq_connections USING btree (application_id);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_deleted_flows_last ON taskmq_deleted_flows USING btree (server, queue_id, code, since);
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_aging_turn ON taskmq_flows USING btree (queue_id, tag, code) WHERE ((elig = 1) AND (h1 > 9));
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_code ON taskmq_flows USING btree (queue_id, code, tx) WITH (deduplicate_items=off);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_due ON taskmq_flows USING btree (queue_id, blocked_until, blocked_seq) WHERE (blocked_until IS NOT NULL);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0
CREATE INDEX ix_taskmq_flows_moment ON taskmq_flows USING btree (((blocked_until + 0)), queue_id) WHERE ((blocked_until + 0) IS NOT NULL);
-- 4.0
CREATE INDEX ix_taskmq_flows_moment ON taskmq_schema USING btree (version);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_of_handler ON taskmq_flows USING btree (hhandler, h1, k2, k3, code) WHERE (elig = 1);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_stopped ON taskmq_flows USING btree (queue_id, code, flow_id) WHERE ((held_by IS NOT NULL) OR (paused = 1) OR (blocked_until IS NOT NULL));
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_turn ON taskmq_flows USING btree (queue_id, h1, k2, k3, code) WHERE (elig = 1);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_flows_written ON taskmq_flows USING btree (((- elig)), ((queue_id + 0)), tx);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_history_dead ON taskmq_history USING btree (queue_id, id) WHERE (state = 5);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_history_delete ON taskmq_history USING btree (delete_at);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_history_died ON taskmq_history USING btree (queue_id, finished_at, id) WHERE (state = 5);
-- 3.0 4.0
CREATE INDEX ix_taskmq_history_of_customer ON taskmq_history USING btree (COALESCE(customer, code), id) WHERE (COALESCE(customer, code) IS NOT NULL);
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_history_tagged ON taskmq_history USING btree (id) WHERE (tags IS NOT NULL);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_keys_expiry ON taskmq_keys USING btree (expires_at) WHERE (expires_at IS NOT NULL);
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_parked_due ON taskmq_parked USING btree (handler_id, due_rank, limit_key) WHERE (owed > 0);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_parked_owed ON taskmq_parked USING btree (handler_id) WHERE (owed > 0);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_rates_opens ON taskmq_rates USING btree (handler_id, opens_at) WHERE (opens_at IS NOT NULL);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_rates_spent ON taskmq_rates USING btree (namespace, moment) WHERE (n = 0);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_schedules_due ON taskmq_schedules USING btree (namespace, due_at) WHERE (due_at IS NOT NULL);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_sessions_environment ON taskmq_sessions USING btree (environment_id, last_seen_at);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_sessions_seen ON taskmq_sessions USING btree (last_seen_at);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_stages_look ON taskmq_stages USING btree (namespace, look_at) WHERE (look_at IS NOT NULL);
-- 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_stages_runnable ON taskmq_stages USING btree (namespace, runnable_at) WHERE (runnable_at IS NOT NULL);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_again ON taskmq_tasks USING btree (queue_id, retry_at, seq) WHERE ((retry_at IS NOT NULL) AND (state = 0));
-- 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_aging_turn ON taskmq_tasks USING btree (handler_id, limit_key, limit_n, rtag, s2, seq) WHERE ((state = 3) AND (aging_us > 0));
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_customer ON taskmq_tasks USING btree (customer, queue_id, available_at) WHERE ((customer IS NOT NULL) AND (state = 1));
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_due ON taskmq_tasks USING btree (queue_id, due_at, seq) WHERE (state = 0);
-- 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_due_line ON taskmq_tasks USING btree (((queue_id + 0)), priority, ((due_at >> 24)), COALESCE(customer, code, ''::character varying), due_at, seq) WHERE ((state = 0) AND ((due_at + 0) < '8000000000000000'::bigint));
-- 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_due_order ON taskmq_tasks USING btree (((queue_id + 0)), code, due_at, seq) WHERE ((state = 0) AND ((due_at + 0) < '8000000000000000'::bigint) AND ("left"((code)::text, 1) = '!'::text));
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_expiry ON taskmq_tasks USING btree (queue_id, expires_at) WHERE ((expires_at IS NOT NULL) AND (state <> 2));
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_lease ON taskmq_tasks USING btree (queue_id, due_at) WHERE (state = 2);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_line ON taskmq_tasks USING btree (lane, s1, s2, seq, handler_id) WHERE (state = 1);
-- 4.0
CREATE INDEX ix_taskmq_tasks_moment ON taskmq_schema USING btree (version);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0
CREATE INDEX ix_taskmq_tasks_moment ON taskmq_tasks USING btree (LEAST(due_at, expires_at), queue_id) WHERE ((state <> 2) AND (LEAST(due_at, expires_at) IS NOT NULL));
-- 3.0 4.0
CREATE INDEX ix_taskmq_tasks_of_customer ON taskmq_tasks USING btree (COALESCE(customer, code), id) WHERE (COALESCE(customer, code) IS NOT NULL);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_parked ON taskmq_tasks USING btree (handler_id, limit_key, limit_n, s1, s2, rtag, seq) WHERE (state = 3);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_parked_first ON taskmq_tasks USING btree (lane, handler_id, limit_key, limit_n, s1, s2, seq) WHERE (state = 3);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_parked_last ON taskmq_tasks USING btree (lane, handler_id, limit_key, limit_n, rtag) WHERE (state = 3);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_retry ON taskmq_tasks USING btree (queue_id, retry_at) WHERE ((retry_at IS NOT NULL) AND (state = 1));
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_run ON taskmq_tasks USING btree (run_lane) WHERE (run_lane IS NOT NULL);
-- 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_step_order ON taskmq_tasks USING btree (code, queue_id, due_at, seq) WHERE ((state = 0) AND ((due_at + 0) >= '8000000000000000'::bigint) AND (substr((code)::text, 1, 1) = '!'::text));
-- 4.0
CREATE INDEX ix_taskmq_tasks_urgent ON taskmq_schema USING btree (version);
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0
CREATE INDEX ix_taskmq_tasks_urgent ON taskmq_tasks USING btree (s1, queue_id) WHERE ((state = 1) AND (s1 < 9));
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE INDEX ix_taskmq_tasks_written ON taskmq_tasks USING btree (((- state)), ( CASE WHEN (state = 1) THEN lane ELSE (queue_id)::bigint END), tx);
-- 2.0 3.0 4.0
CREATE INDEX shop_inbox_customer_id_idx ON shop_inbox USING btree (customer, id) WHERE (error IS NULL);
-- 2.0 3.0 4.0
CREATE INDEX shop_inbox_customer_id_idx1 ON shop_inbox USING btree (customer, id) WHERE (error IS NOT NULL);
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TRIGGER taskmq_stamp_insert AFTER INSERT ON taskmq_flows FOR EACH ROW WHEN (((new.tx <> txid_current()) AND true)) EXECUTE FUNCTION taskmq_stamp(); ALTER TABLE taskmq_flows ENABLE ALWAYS TRIGGER taskmq_stamp_insert;
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TRIGGER taskmq_stamp_insert AFTER INSERT ON taskmq_tasks FOR EACH ROW WHEN (((new.tx <> txid_current()) AND true)) EXECUTE FUNCTION taskmq_stamp(); ALTER TABLE taskmq_tasks ENABLE ALWAYS TRIGGER taskmq_stamp_insert;
-- 4.0
CREATE TRIGGER taskmq_stamp_update AFTER UPDATE OF queue_id, state, lane, due_at, s1, s2, seq ON taskmq_tasks FOR EACH ROW WHEN (((new.tx <> txid_current()) AND true)) EXECUTE FUNCTION taskmq_stamp(); ALTER TABLE taskmq_tasks ENABLE ALWAYS TRIGGER taskmq_stamp_update;
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE TRIGGER taskmq_stamp_update AFTER UPDATE ON taskmq_flows FOR EACH ROW WHEN (((new.tx <> txid_current()) AND ((((((new.queue_id IS DISTINCT FROM old.queue_id) OR (new.elig IS DISTINCT FROM old.elig)) OR (new.h1 IS DISTINCT FROM old.h1)) OR (new.k2 IS DISTINCT FROM old.k2)) OR (new.k3 IS DISTINCT FROM old.k3)) OR ((new.code)::text IS DISTINCT FROM (old.code)::text)))) EXECUTE FUNCTION taskmq_stamp(); ALTER TABLE taskmq_flows ENABLE ALWAYS TRIGGER taskmq_stamp_update;
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0
CREATE TRIGGER taskmq_stamp_update AFTER UPDATE ON taskmq_tasks FOR EACH ROW WHEN (((new.tx <> txid_current()) AND (((((((new.queue_id IS DISTINCT FROM old.queue_id) OR (new.state IS DISTINCT FROM old.state)) OR (new.lane IS DISTINCT FROM old.lane)) OR (new.due_at IS DISTINCT FROM old.due_at)) OR (new.s1 IS DISTINCT FROM old.s1)) OR (new.s2 IS DISTINCT FROM old.s2)) OR (new.seq IS DISTINCT FROM old.seq)))) EXECUTE FUNCTION taskmq_stamp(); ALTER TABLE taskmq_tasks ENABLE ALWAYS TRIGGER taskmq_stamp_update;
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
CREATE UNIQUE INDEX ix_taskmq_tasks_id ON taskmq_tasks USING btree (id);
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_applications.application_id IS 'id';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_applications.created_at IS 'when the row was created';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_applications.created_at IS 'when';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_applications.name IS 'as users write it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_applications.name IS 'display name';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_audit.action IS 'what was done';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_audit.actor IS 'token id, or the command line';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_audit.at IS 'time of the action';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_audit.at IS 'when';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_audit.audit_id IS 'id, in order of time';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_audit.detail IS 'JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_audit.environment_id IS 'environment of the action';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_audit.environment_id IS 'where';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_audit.subject IS 'object of the action';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_audit.subject IS 'to what';
-- 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_budgets.kept_until IS 'when the row no longer matters';
-- 1.1 1.2
COMMENT ON COLUMN taskmq_budgets.spending IS 'recent costs and reservations, JSON';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_budgets.spending IS 'recent costs, JSON';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_cancels.reason IS 'of who asked';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_cancels.reason IS 'reason given by the caller';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_cancels.requested_at IS 'when it was requested';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_cancels.requested_at IS 'when';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_cancels.task_id IS 'task that runs';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_checkpoints.keep_until IS 'for a task that is being moved here: keep the value until then without the task';
-- 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_checkpoints.name IS 'kind and name of the value (_rules/checkpoints.py)';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6
COMMENT ON COLUMN taskmq_checkpoints.name IS 'kind and name of the value (policy/checkpoints.py)';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_connections.application_id IS 'the worker''s application';
-- 0.1
COMMENT ON COLUMN taskmq_connections.application_id IS 'whose worker it is';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_connections.connection_id IS 'id';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_connections.seen_at IS 'when it was last open, to a few seconds';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_count_deltas.kind IS 'see codes.py';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_count_deltas.kind IS 'see constants.py';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_count_deltas.slot IS 'so that writers do not meet';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_count_deltas.slot IS 'spreads concurrent writers over rows';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_counts.kind IS 'see codes.py';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_counts.kind IS 'see constants.py';
-- 4.0
COMMENT ON COLUMN taskmq_credit_keys.code IS 'partition code';
-- 4.0
COMMENT ON COLUMN taskmq_credit_keys.digest IS 'hash of the key';
-- 3.0
COMMENT ON COLUMN taskmq_customers.budget IS 'as in taskmq_flows; NULL: not set; empty: no budget';
-- 4.0
COMMENT ON COLUMN taskmq_customers.budget IS 'as in taskmq_flows; NULL: not set; empty: no sliding budget';
-- 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_customers.code IS 'partition code';
-- 4.0
COMMENT ON COLUMN taskmq_customers.fixed_budget IS 'as in taskmq_flows';
-- 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_customers.max_running IS 'NULL: not set; 0: no limit';
-- 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_customers.paused IS 'no task of the customer can be claimed';
-- 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_customers.rate IS 'as in taskmq_flows; NULL: not set; empty: no rate';
-- 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_customers.weight IS 'NULL: not set';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_endings.due_at IS 'from when any worker may handle it';
-- 1.2
COMMENT ON COLUMN taskmq_endings.kind IS 'links or death (transport/endings.py)';
-- 1.3 1.4 1.5 1.6
COMMENT ON COLUMN taskmq_endings.kind IS 'links or death (transport/protocols/endings.py)';
-- 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_endings.kind IS 'links or death';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_endings.serial IS 'links: its replays; death: its epoch';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_environments.created_at IS 'when the row was created';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_environments.created_at IS 'when';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_environments.environment_id IS 'id, and the namespace of the store';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_environments.name IS 'as users write it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_environments.name IS 'display name';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_environments.namespace_id IS 'parent in the tenant hierarchy';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_environments.namespace_id IS 'where it belongs';
-- 4.0
COMMENT ON COLUMN taskmq_flows.account IS 'its reservations, its credit and the sum of its fixed period, JSON';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.blocked_seq IS 'seq of the task that blocked it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.blocked_until IS 'no task of the partition starts before this time';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_flows.blocked_until IS 'nothing of it starts before';
-- 4.0
COMMENT ON COLUMN taskmq_flows.budget IS 'total cost of its tasks in a sliding window: amount, milliseconds; NULL: none';
-- 3.0
COMMENT ON COLUMN taskmq_flows.budget IS 'total cost of its tasks: amount, milliseconds; NULL: no budget';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.code IS 'partition code; ordered when it starts with !';
-- 3.0 4.0
COMMENT ON COLUMN taskmq_flows.declared_budget IS 'like declared_weight, for budget; empty: no budget';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.declared_max_running IS 'the same for max_running; 0: no limit';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.declared_rate IS 'like declared_weight, for rate; empty: no rate';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.declared_weight IS 'weight that the tasks set; NULL unless an operator has set weight';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.durations IS 'estimated durations of its tasks, if the queue shares time, JSON';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.elig IS 'its head may be claimed now';
-- 4.0
COMMENT ON COLUMN taskmq_flows.fixed_budget IS 'the budget with a fixed period: amount, milliseconds, since, offset';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.flow_id IS 'seq of the task that created the partition';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_flows.flow_id IS 'seq of the task that gave birth to it';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.granted IS 'sort keys of the ready tasks that have had a turn at a limit key, JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.h1 IS 'sort key of the first ready task';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_flows.h1 IS 'sort key of the first task in line';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.h2 IS 'sort key, second part';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.has_customers IS '1 if an ordered partition has had a task with a customer';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.held_by IS 'the dead task that holds the partition';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_flows.held_by IS 'the dead task that stops it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.hhandler IS 'handler_id of the first ready task';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_flows.hhandler IS 'its handler_id';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.hseq IS 'sort key, third part: seq';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.k2 IS 'order of turns after h1: tag, or h2 in an aging queue';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.k3 IS 'order of turns, third part';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.lent_seq IS 'seq of its first task, while that is in the partition of its customer; it counts in n_run';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.max_running IS 'maximum number of running tasks; NULL: no limit';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_flows.max_running IS 'most of its tasks in workers'' hands; NULL: no limit';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_flows.n_run IS 'its tasks in workers'' hands';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.n_run IS 'number of running tasks';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_flows.n_wait IS 'its tasks that wait outside the line: for a retry, or parked';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.n_wait IS 'number of tasks that await a retry or are parked';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.p1 IS 'sort key of the first parked task of an ordered partition: nothing behind it may start';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.p2 IS 'sort key, second part';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_flows.paused IS 'an operator stopped it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.paused IS 'paused by an operator';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.places IS 'unused tags at other priorities, JSON';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.pseq IS 'sort key, third part: seq';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.rate IS 'maximum rate of starts: 0, count, microseconds, burst; NULL: no rate';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.rate_usage IS 'its recent starts under its rate, JSON';
-- 4.0
COMMENT ON COLUMN taskmq_flows.spending IS 'its recent charges, JSON';
-- 3.0
COMMENT ON COLUMN taskmq_flows.spending IS 'its recent costs under its budget, JSON';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.started_seq IS 'seq of the last task that started in an ordered partition; no task goes before it';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_flows.tag IS 'virtual tag: the smallest goes next';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_handlers.handler_id IS 'compact id that tasks refer to';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_handlers.handler_id IS 'small number that tasks carry';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_handlers.keyed IS 'for tasks with a concurrency limit; other tasks use a separate row';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_handlers.keyed IS 'its tasks have a concurrency limit: one that has none counts as another handler';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_history.delete_at IS 'end of its retention';
-- 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_history.failed_retention IS 'as in tasks';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_history.key_mode IS 'as in tasks';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_history.reason IS 'why it is dead';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_history.result IS 'JSON';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_history.retention IS 'as in tasks';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_history.started_at IS 'start of the execution that ended it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_history.started_at IS 'start of the last execution';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_history.state IS '4 succeeded, 5 failed, 6 cancelled, 7 expired';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_history.worker IS 'who ran it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_history.worker IS 'worker that ran the task';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_keys.digest IS 'hash of the content';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_keys.expires_at IS 'end of its own life; NULL: lives with the task''s record';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_keys.expires_at IS 'end of the key''s TTL; NULL: expires with the task''s record';
-- 1.2
COMMENT ON COLUMN taskmq_limit_settings.rules IS 'what claims apply (transport/limit_rules.py)';
-- 1.3 1.4 1.5 1.6
COMMENT ON COLUMN taskmq_limit_settings.rules IS 'what claims apply (transport/protocols/limit_rules.py)';
-- 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_limit_settings.rules IS 'what claims apply';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_limit_settings.sources IS 'declarations of apps and settings of operators, JSON';
-- 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_limits.line IS 'fronts, grants and clocks of the parked lists, JSON (_rules/key_line.py)';
-- 1.2 1.3 1.4 1.5 1.6
COMMENT ON COLUMN taskmq_limits.line IS 'fronts, grants and clocks of the parked lists, JSON (policy/key_line.py)';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_limits.running IS 'its tasks in workers'' hands';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_limits.running IS 'number of running tasks';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_migrations.applied_at IS 'when it was applied';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_migrations.applied_at IS 'when';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_migrations.name IS 'description of the migration';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_migrations.name IS 'what it brings';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_migrations.version IS 'number of the migration';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_namespaces.application_id IS 'owning application';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_namespaces.application_id IS 'who owns it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_namespaces.created_at IS 'when the row was created';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_namespaces.created_at IS 'when';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_namespaces.name IS 'as users write it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_namespaces.name IS 'display name';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_namespaces.namespace_id IS 'id';
-- 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_parked.due_rank IS 'position among the due lists (_rules/due_keys.py)';
-- 1.3 1.4 1.5 1.6
COMMENT ON COLUMN taskmq_parked.due_rank IS 'position among the due lists (policy/due_keys.py)';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_parked.j IS 'join counter of their partitions';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_parked.n IS 'the limit that these tasks have';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_parked.owed IS 'how many of them are to return to their lines';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_parked.owed IS 'number due to return to their ready lists';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_parked.parked IS 'how many tasks are parked';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_parked.v IS 'virtual time for fairness between partitions';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_parked.v IS 'virtual time of the turns between their partitions';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_push_targets.created_at IS 'when the row was created';
-- 0.1
COMMENT ON COLUMN taskmq_push_targets.created_at IS 'when';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_push_targets.environment_id IS 'the queue''s environment';
-- 0.1
COMMENT ON COLUMN taskmq_push_targets.environment_id IS 'where the queue belongs';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_push_targets.queue_id IS 'queue whose tasks are pushed';
-- 0.1
COMMENT ON COLUMN taskmq_push_targets.queue_id IS 'whose tasks go there';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_push_targets.secrets IS 'signing secrets and their expiry, JSON';
-- 0.1
COMMENT ON COLUMN taskmq_push_targets.secrets IS 'what requests are signed with, and until when, JSON';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_push_targets.settings IS 'URL and limits, JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_push_targets.trouble IS 'why and until when deliveries are suspended, JSON; NULL: healthy';
-- 0.1
COMMENT ON COLUMN taskmq_push_targets.trouble IS 'why and until when nothing is sent, JSON; NULL: it goes well';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.aging_us IS 'waiting time equal to one priority level; 0: strict order';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.aging_us IS 'worth of a priority level; 0: strict order';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.clocks IS 'virtual time of each priority, JSON; NULL: all 0';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.config IS 'settings as configured, JSON; NULL: never configured';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.durations IS 'estimated durations of all tasks and of the unpartitioned ones, JSON';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.flows IS 'its rows in taskmq_flows';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.flows IS 'number of rows in taskmq_flows';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.granted IS 'sort keys of the ready unpartitioned tasks that have had a turn at a key, JSON';
-- 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.has_inherited IS '1: the queue has copied all of taskmq_customers; NULL: it starts no task';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.hold IS 'a dead task stops its ordered partition';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.j IS 'join counter of the flows';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.j IS 'join counter of the partitions';
-- 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.last_inherited IS 'the last customer that an unfinished copy has reached';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.lease_us IS 'lease of a delivery; NULL: the worker''s';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.level IS 'level of the rate''s bucket at level_at; NULL: full';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.level IS 'of the rate''s bucket at level_at; NULL: full';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.level_at IS 'when the level was measured';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.level_at IS 'when the level was taken';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.limited IS 'it has seen a task with a concurrency limit';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.limited IS 'the queue has had a task with a concurrency limit';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.max_queued IS 'maximum number of waiting and delayed tasks; NULL: no limit';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.max_queued IS 'most tasks that wait or are due later; NULL: no limit';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.max_running IS 'maximum number of running tasks; NULL: no limit';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.max_running IS 'most tasks in workers'' hands; NULL: no limit';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.namespace IS 'tenant of the server, prefix of the library';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.namespace IS 'the app''s namespace, or the server''s environment id';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.open_at IS 'when the rate lets the next task start; NULL: now';
-- 3.0 4.0
COMMENT ON COLUMN taskmq_queues.partition_budget IS 'the budget of each parallel partition, as in taskmq_flows';
-- 4.0
COMMENT ON COLUMN taskmq_queues.partition_fixed_budget IS 'the fixed budget of each parallel partition, as in taskmq_flows';
-- 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.partition_plan IS 'the settings of each parallel partition, JSON; NULL: its tasks decide';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.paused IS 'no task can be claimed';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.paused IS 'nothing is claimed';
-- 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.plan_rollout IS 'how far a changed plan has been copied into the partitions, JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.queue_id IS 'compact id that tasks refer to';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.queue_id IS 'small number that tasks carry';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.rate IS 'count, microseconds, burst as JSON; NULL: no rate';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.served IS 'tasks claimed, adjusted by the catch-up limit';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.served IS 'tasks claimed, as the clamp left it';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.set_aside IS 'until when the tasks of handlers without a worker are delayed, JSON';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.share IS 'what the partitions share: starts or time; NULL: depends on the order';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.ulive IS 'the unpartitioned flow has joined';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.ulive IS 'the unpartitioned tasks are in the serving order';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.utag IS 'fairness tag of the unpartitioned tasks';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.utag IS 'tag of the unpartitioned flow';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.utags IS 'fairness tag of the unpartitioned tasks of each priority, JSON; NULL: all 0';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.v IS 'virtual time for fairness between partitions';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.v IS 'virtual time of the turns between flows';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_queues.weight IS 'share among queues of one band';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_queues.weight IS 'share among the queues at one priority level';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_quotas.application_id IS 'application that the quota applies to';
-- 0.1
COMMENT ON COLUMN taskmq_quotas.application_id IS 'who is bound';
-- 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_quotas.booked IS 'a rate''s tokens are booked until this time (_rules/key_rate.py)';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6
COMMENT ON COLUMN taskmq_quotas.booked IS 'a rate''s tokens are booked until this time (policy/key_rate.py)';
-- 0.1
COMMENT ON COLUMN taskmq_quotas.booked IS 'of a rate: until when its tokens are taken (policy/pace.py)';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_quotas.burst IS 'burst size of a rate';
-- 0.1
COMMENT ON COLUMN taskmq_quotas.burst IS 'of a rate: so many at once';
-- 0.1
COMMENT ON COLUMN taskmq_quotas.most IS 'so many, of a rate in per_us; NULL: no quota';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_quotas.most IS 'the maximum, for a rate in each per_us; NULL: no quota';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_quotas.name IS 'max_queued, start_rate and so on';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_quotas.per_us IS 'microseconds of a rate';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_quotas.revision IS 'increases with every change of the quotas';
-- 0.1
COMMENT ON COLUMN taskmq_quotas.revision IS 'of the application''s quotas: grows with every change';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_rates.handler_id IS 'for a parked list';
-- 0.1
COMMENT ON COLUMN taskmq_rates.handler_id IS 'of a line';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_rates.moment IS 'booked until; for a parked list: tokens counted until';
-- 0.1
COMMENT ON COLUMN taskmq_rates.moment IS 'booked until; of a line: until when it has counted tokens';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_rates.n IS '0 (1 with parked tasks): the key''s row; negative: a list in taskmq_parked';
-- 0.1
COMMENT ON COLUMN taskmq_rates.n IS '0, or 1 with parked tasks: the key; below: its line in taskmq_parked';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_rates.opens_at IS 'time of a parked list''s next token';
-- 0.1
COMMENT ON COLUMN taskmq_rates.opens_at IS 'when the next token comes for a line';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_rates.terms IS 'for a parked list: n, count, microseconds, burst';
-- 0.1
COMMENT ON COLUMN taskmq_rates.terms IS 'of a line: n, count, microseconds, burst';
-- 0.1
COMMENT ON COLUMN taskmq_samples.slot IS 'each is written again and again';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_samples.slot IS 'position in the ring buffer';
-- 0.1
COMMENT ON COLUMN taskmq_schedules.body IS 'how it stands and what was decided, JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_schedules.body IS 'state and recent decisions, JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_schedules.due_at IS 'when the next tick is due; NULL: inactive';
-- 0.1
COMMENT ON COLUMN taskmq_schedules.due_at IS 'when the next tick is to be decided; NULL: it rests';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_schedules.queue IS 'queue of the schedule''s tasks';
-- 0.1
COMMENT ON COLUMN taskmq_schedules.queue IS 'where its tasks go';
-- 0.1
COMMENT ON COLUMN taskmq_schedules.revision IS 'another number after each write: what a write must have read';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_schedules.revision IS 'changes with each write, for compare-and-set';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_schedules.versions IS 'definitions, newest last, JSON';
-- 0.1
COMMENT ON COLUMN taskmq_schedules.versions IS 'what it is, newest last, JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_secrets.name IS 'purpose';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_secrets.name IS 'what it is for';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_secrets.value IS 'hex';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_server_queues.alias IS 'name while it lives; NULL once it is deleted';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_server_queues.alias IS 'name; NULL once the queue is deleted';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_server_queues.applied IS 'revision that the store''s queue has';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_server_queues.created_at IS 'when the row was created';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_server_queues.created_at IS 'when';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_server_queues.deleted_at IS 'deletion time';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_server_queues.deleted_at IS 'when, if it is deleted';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_server_queues.environment_id IS 'parent in the tenant hierarchy';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_server_queues.environment_id IS 'where it belongs';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_server_queues.name IS 'as users write it';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_server_queues.name IS 'display name';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_server_queues.queue_id IS 'id, and the name of the store''s queue';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_server_queues.revision IS 'grows with every change';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_server_queues.settings IS 'as the API shows them, JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_server_queues.settings IS 'settings in the API''s form, JSON';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_sessions.connected_at IS 'first connection';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_sessions.ended_at IS 'when it drained or left';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_sessions.environment_id IS 'the worker''s environment';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_sessions.environment_id IS 'where it works';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_sessions.info IS 'capabilities, capacity, sdk, JSON';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_sessions.last_seen_at IS 'last message, to a few seconds';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_sessions.node IS 'server that it is connected to';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_sessions.session_id IS 'id, and the worker of the tasks it holds';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_sessions.worker_id IS 'as the worker calls itself';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_sessions.worker_id IS 'name chosen by the worker';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.first IS 'number of its first step';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.last IS 'number of its last step';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.look_at IS 'next check by maintenance; NULL: none needed';
-- 0.1
COMMENT ON COLUMN taskmq_stages.look_at IS 'when maintenance looks at the workflow; NULL: it need not';
-- 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.max_seq IS 'for such a range: upper bound of its seqs';
-- 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.min_seq IS 'for such a range: lower bound of its seqs';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.opens IS 'dependents: condition and first step of each, JSON';
-- 0.1
COMMENT ON COLUMN taskmq_stages.opens IS 'what its ends count for: when, and a follower''s first step, JSON';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.root IS 'stage 0: the task to open at the end';
-- 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.runnable_at IS 'for a range of unopened steps, whose first is negated: since when they are runnable';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.size IS 'number of steps that will run';
-- 0.1
COMMENT ON COLUMN taskmq_stages.size IS 'steps of it that will run';
-- 0.1
COMMENT ON COLUMN taskmq_stages.waits IS 'ends that it waits for; stage 0: steps that may still run';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.waits IS 'unmet dependencies; stage 0: steps that may still run';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_stages.workflow IS 'common prefix of the step ids';
-- 0.1
COMMENT ON COLUMN taskmq_stages.workflow IS 'what the ids of its steps begin with';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks."position" IS 'its place in that claim';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks."position" IS 'position in that claim';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.aging_us IS 'copied from the queue';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.attempt_log IS 'JSON array of failed attempts';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.attempts IS 'executions that were started and have ended';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.available_at IS 'earliest start';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.batch IS 'the claim that took it; below 0: a reservation, minus its time';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.blamed IS 'leases that ended while it was taken for started';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.blamed IS 'leases that expired while the task was assumed to be started';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.body IS 'envelope: arguments and options, JSON';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.cancel_requested IS 'end as CANCELLED unless it succeeds';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.code IS 'partition code';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.customer IS 'parallel partition of a task in an ordered one; it gets pweight and pmax';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.deadline_at IS 'must be finished before';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.digest IS 'content hash of a keyed task; a replay reuses it';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.digest IS 'hash of the content, where there is a key: a replay takes it again';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0
COMMENT ON COLUMN taskmq_tasks.dispatch_at IS 'order in an aging queue; equals available_at in a strict one';
-- 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.dispatch_at IS 'unused, but version 2 expects it; not computed on PostgreSQL';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.due_at IS 'state 0: when it falls due; state 2: end of the lease';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.epoch IS 'claims so far: the fencing token';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.expires_at IS 'must be started before';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.expiries IS 'leases that ended';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.expiries IS 'leases that expired';
-- 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.failed_retention IS 'microseconds to keep the record of a failure; NULL: as retention';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.id IS 'public id, UUIDv7';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.idem_key IS 'idempotency key';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.key_mode IS '0: key lives as long as the record, 1: until the end, 2: by its own time';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.key_mode IS 'key lifetime: 0 as the record, 1 until finished, 2 its TTL';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.lane IS 'flow_id, minus handler_id when unpartitioned, NULL before the first due time';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.limit_key IS 'its concurrency limit';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.limit_key IS 'key of the concurrency limit';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.limit_n IS 'maximum running tasks for that key';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.limit_n IS 'most running tasks of that key';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.pmax IS 'max_running that the task sets on its partition';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.pmax IS 'partition''s max_running that it brings along';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.prate IS 'rate that the task sets on its partition or customer';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.progress IS 'progress reported by the handler, JSON';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.progress IS 'what the running handler says of itself, JSON';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.pweight IS 'partition weight that it brings along';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.pweight IS 'weight that the task sets on its partition';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.replays IS 'number of replays from the dead letters';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.replays IS 'times it came back from the dead letters';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.retention IS 'microseconds to keep the finished record; NULL: its state''s default';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.retention IS 'microseconds to keep the record once ended; NULL: the default of its end';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.retry_at IS 'end of the last retry''s or defer''s delay';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.rtag IS 'fairness tag for returning from parking';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.rtag IS 'turn of its return, once it was parked';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.run_lane IS 'lane, while it is claimed in a run longer than one';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.s1 IS 'order in line, first part';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.s1 IS 'order in the ready list, first part';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.s2 IS 'order in line, second part';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.s2 IS 'order in the ready list, second part';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.seq IS 'order of acceptance; never reused';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.started IS 'known to have been started in this epoch';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.started_at IS 'first known start of this epoch';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.state IS '0 due later, 1 ready, 2 running, 3 parked';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.tags IS 'JSON array';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tasks.version IS 'handler version';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tasks.version IS 'of the handler';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tokens.created_at IS 'when the row was created';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tokens.created_at IS 'when';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tokens.environment_id IS 'all that it opens';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tokens.environment_id IS 'the only environment that the token can access';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tokens.expires_at IS 'expiry; NULL: never';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tokens.expires_at IS 'when it ends; NULL: never';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tokens.name IS 'purpose';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tokens.name IS 'what it is for';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tokens.revoked_at IS 'when it was revoked';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tokens.scopes IS 'scopes and their queues, JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tokens.secret_sha256 IS 'SHA-256 of the secret part';
-- 0.1 0.1-first
COMMENT ON COLUMN taskmq_tokens.secret_sha256 IS 'of the secret part';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_tokens.token_id IS 'public part of the token';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON COLUMN taskmq_workers.info IS 'JSON';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_applications IS 'applications: the unit of fairness and quotas';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_applications IS 'who pays: the unit of fairness and quota';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_audit IS 'changes by operators';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_bookmarks IS 'where the lists of tasks begin, while an old snapshot keeps dead rows';
-- 2.0 3.0 4.0
COMMENT ON TABLE taskmq_budgets IS 'budgets by key, while costs count or tasks are parked (_rules/budget.py)';
-- 1.1 1.2 1.3 1.4 1.5 1.6
COMMENT ON TABLE taskmq_budgets IS 'budgets by key, while costs count or tasks are parked (policy/budget.py)';
-- 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_calls IS 'calls of workers that wait for the lock of a queue';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_cancels IS 'when and why running tasks were asked to stop';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_checkpoints IS 'checkpoints, cursors and messages of long tasks';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_connections IS 'open connections of workers to all servers';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_count_deltas IS 'changes to taskmq_counts made without the queue''s lock';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_count_deltas IS 'to be added to taskmq_counts: what was written without the lock of a queue';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_counts IS 'how many tasks there are, so that nobody counts them';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_counts IS 'task counts, maintained to avoid scanning the tasks';
-- 4.0
COMMENT ON TABLE taskmq_credit_keys IS 'the keys of the credits that customers have got recently';
-- 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_customers IS 'the pauses and plans of customers that new queues copy';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_deleted_flows IS 'when partitions were deleted, while an old snapshot keeps dead rows';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_endings IS 'finished tasks whose parent, children, steps or hooks have yet to be notified';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_environments IS 'environments of namespaces, each with separate queues and tasks';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_environments IS 'environments of namespaces: each has queues and tasks of its own';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_flows IS 'partitions that are blocked or have ready, running or retrying tasks';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_flows IS 'partitions with something in line, running, retrying or blocked';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_handlers IS 'the handlers and versions of each queue''s tasks';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_handlers IS 'what a claim must be able to run, for each queue';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_history IS 'ended tasks until their retention is over';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_history IS 'finished tasks, until their retention ends';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_keys IS 'idempotency keys';
-- 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_limit_settings IS 'the numbers that replace those in the limits of tasks';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_limits IS 'concurrency limits with tasks running or parked';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_locks IS 'named leases';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_migrations IS 'migrations that were applied to this database';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_namespaces IS 'namespaces of applications';
-- 2.0 3.0 4.0
COMMENT ON TABLE taskmq_parked IS 'parked tasks by key, handler of a queue and limit (_rules/limits.py)';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6
COMMENT ON TABLE taskmq_parked IS 'parked tasks by key, handler of a queue and limit (policy/limits.py)';
-- 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_paused_handlers IS 'the handlers whose tasks no claim takes';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_push_targets IS 'URLs to which servers deliver the tasks of queues';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_queues IS 'queues: settings, service and virtual time';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_quotas IS 'quotas of applications; a row is locked while usage is added (operations/quotas.py)';
-- 0.1
COMMENT ON TABLE taskmq_quotas IS 'what applications may have and do; whoever adds to it locks its row (verbs/quotas.py)';
-- 2.0 3.0 4.0
COMMENT ON TABLE taskmq_rates IS 'rates by key, while tokens are taken or tasks parked (_rules/key_rate.py)';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6
COMMENT ON TABLE taskmq_rates IS 'rates by key, while tokens are taken or tasks parked (policy/key_rate.py)';
-- 0.1
COMMENT ON TABLE taskmq_rates IS 'rates by key, while tokens are taken or tasks parked (policy/pace.py)';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_samples IS 'dashboard samples of recent days';
-- 0.1
COMMENT ON TABLE taskmq_samples IS 'what dashboards keep: samples of the last days';
-- 0.1 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_schedules IS 'schedules';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0
COMMENT ON TABLE taskmq_schema IS 'schema version of this database';
-- 4.0
COMMENT ON TABLE taskmq_schema IS 'schema version of this database; from 400, the oldest release that may write to it';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_schema IS 'which schema this database has';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_secrets IS 'secrets shared by the servers of this database';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_secrets IS 'what the servers of one database share';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_server_queues IS 'queues of environments, as the API names them';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_sessions IS 'sessions of workers: who holds the leases';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_sessions IS 'worker sessions, which hold the leases';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_stages IS 'groups of workflow steps with the same dependencies and dependents';
-- 0.1
COMMENT ON TABLE taskmq_stages IS 'steps of workflows that wait for the same ends and have the same followers';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_tasks IS 'unfinished tasks';
-- 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_tokens IS 'credentials; the secret itself is not stored';
-- 0.1 0.1-first
COMMENT ON TABLE taskmq_tokens IS 'credentials; the secret itself is nowhere';
-- 0.1 0.1-first 1.0 1.1 1.2 1.3 1.4 1.5 1.6 2.0 3.0 4.0
COMMENT ON TABLE taskmq_workers IS 'live workers';
