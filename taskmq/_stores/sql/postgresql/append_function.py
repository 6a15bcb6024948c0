"""The function that stores tasks in the caller's transaction (user_transaction.py). It decides nothing about a task.

A session keeps the plans of a function, with every driver and behind a pooler. Separate statements would be planned for
each call, which takes most of the server's time. Running processes call the function by its name, so a version with
other parameters or columns needs another name.

The number of calls and the transaction's slot (networked/session.py) are kept in settings that are local to the
transaction, so a rollback resets them.
"""

from taskmq._stores.sql.networked.session import LONG_SLOTS
from taskmq._stores.sql.postgresql import statements
from taskmq._stores.sql.rows.queues import CountRow
from taskmq._stores.sql.rows.tasks import KeyRow, NewTask

NAME = "taskmq_append"
MAX_SAVEPOINTS = 32
"""The calls in a transaction that write inside a savepoint: half of the 64 subtransactions that PostgreSQL caches."""
CALLS_PER_SLOT = 1000
"""A transaction then takes another slot, because each update of a row steps over all its uncommitted versions."""

IDENTITY = "extract(epoch FROM pg_postmaster_start_time())::text || ' ' || current_database()"
CALLS = "coalesce(nullif(current_setting('taskmq.calls', true), ''), '0')::int"
COUNT_CALL = f"set_config('taskmq.calls', ({CALLS}+1)::text, true)::int"
_SLOT_COUNT = len(LONG_SLOTS)
# The candidates count down from the transaction's id, so a recent transaction has rarely used them.
TAKE_SLOT = f"""SELECT set_config('taskmq.slot', coalesce(
  CASE WHEN mod({CALLS}, {CALLS_PER_SLOT})<>0 THEN nullif(current_setting('taskmq.slot', true), '') END,
  (SELECT slot::text FROM (SELECT {LONG_SLOTS.start}+mod(pg_current_xact_id()::text::bigint+{_SLOT_COUNT}
      -mod({CALLS}/{CALLS_PER_SLOT}*257+generate_series(0, 9999), {_SLOT_COUNT}), {_SLOT_COUNT})::int AS slot) s
    WHERE pg_try_advisory_xact_lock({statements.SLOT_LOCKS}, slot) LIMIT 1)), true)::int"""
RESULT = "current_setting('taskmq.transaction')"
"""The transaction's id if the function has stored its tasks, and otherwise an empty string."""


def _from_base64(parameter: str) -> str:
    """Return an expression for a parameter's text. Base64 does not depend on the connection's encoding or quoting."""
    return f"convert_from(decode({parameter}, 'base64'), 'UTF8')"


_KEYS = statements.records(KeyRow, _from_base64("key_rows"))
_TASKS = statements.records(NewTask, _from_base64("task_rows"))
_COUNTS = statements.records(CountRow, _from_base64("count_rows"))

# The function stores nothing in these cases, and separate statements then resolve or explain them:
#
# * The connection is to another database.
# * The client has taken the transaction for long, and has counted the calls of an earlier one.
# * A queue was deleted before its guard was locked, so a handler is missing. An older snapshot cannot show that.
# * An id is taken, and no savepoint could undo its insert.
# * A key is taken. If another transaction takes it during the call, the function releases the other keys again.
# * There are keys at SERIALIZABLE, where reading them would conflict with other transactions' inserts.
#
# A call without tasks only locks the guards.
_DEFINITION = f"""CREATE OR REPLACE FUNCTION {NAME}(
  schema_name text, database_identity text, guard_names text,
  key_rows text, task_rows text, count_rows text, key_count int, is_long boolean)
RETURNS void LANGUAGE plpgsql
SET search_path=pg_catalog SET plan_cache_mode=force_generic_plan SET enable_seqscan=off SET jit=off AS $$
DECLARE
  isolation_level text = current_setting('transaction_isolation');
  unused text;
  own_slot int;
  added_keys tid[];
BEGIN
  unused = set_config('search_path', {_from_base64("schema_name")}, true) || set_config('taskmq.transaction', '', true);
  IF {IDENTITY}<>{_from_base64("database_identity")} OR is_long AND {CALLS}<{MAX_SAVEPOINTS} THEN RETURN; END IF;
  PERFORM pg_advisory_xact_lock_shared(hashtextextended(n, 0))
    FROM json_array_elements_text({_from_base64("guard_names")}::json) n;
  IF task_rows IS NULL THEN RETURN; END IF;
  IF isolation_level='read committed' THEN
    PERFORM FROM {_COUNTS} WHERE (SELECT 1 FROM taskmq_handlers h WHERE h.handler_id=r.handler_id) IS NULL;
    IF FOUND THEN RETURN; END IF;
  END IF;
  IF is_long AND isolation_level<>'serializable' THEN
    PERFORM FROM {_TASKS} WHERE (SELECT 1 FROM taskmq_tasks t WHERE t.id=r.id) IS NOT NULL;
    IF FOUND THEN RETURN; END IF;
  END IF;
  IF key_count>0 THEN
    IF isolation_level='serializable' THEN RETURN; END IF;
    PERFORM FROM {_KEYS}
      WHERE (SELECT 1 FROM taskmq_keys k WHERE k.queue_id=r.queue_id AND k.idem_key=r.idem_key LIMIT 1) IS NOT NULL;
    IF FOUND THEN RETURN; END IF;
    WITH added AS (INSERT INTO taskmq_keys(queue_id, idem_key, task_id, digest, expires_at)
      SELECT * FROM {_KEYS} ON CONFLICT DO NOTHING RETURNING ctid)
    SELECT ARRAY(SELECT ctid FROM added) INTO added_keys;
    IF cardinality(added_keys)<key_count THEN DELETE FROM taskmq_keys WHERE ctid = ANY(added_keys); RETURN; END IF;
  END IF;
  unused = {COUNT_CALL};
  {TAKE_SLOT} INTO own_slot;
  INSERT INTO taskmq_tasks({statements.NEW_COLUMNS})
  SELECT nextval('taskmq_seq'), {statements.NEW_VALUES} FROM {_TASKS};
  INSERT INTO taskmq_count_deltas AS c(handler_id, kind, priority, n, slot) SELECT *, own_slot FROM {_COUNTS}
  ON CONFLICT (handler_id, kind, priority, slot) DO UPDATE SET n=c.n+excluded.n;
  unused = set_config('taskmq.transaction', pg_current_xact_id()::text, true);
END$$"""
CREATE = " ".join(_DEFINITION.split())
"""The definition on one line, because a printed migration ends each statement with a semicolon and a newline."""
