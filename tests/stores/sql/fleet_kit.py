"""Make a store behave as in a busy fleet, without threads: it appends its tasks, and a leader runs its claims."""

from msgspec.structs import replace

from taskmq._stores.sql.store import SqlStore

ADD_WORKER = "INSERT INTO taskmq_workers(id, namespace, info, expires_at) VALUES ('unlisted', :namespace, '{}', :until)"
KEEP_WORKER_ON_MYSQL = "ON DUPLICATE KEY UPDATE id=id"


def add_live_worker(store):
    """Record a worker that never expires, and that ``workers()`` omits. Return the store."""

    def write(session):
        # The child processes of a scenario call this at the same time.
        on_conflict = "ON CONFLICT DO NOTHING" if session.dialect.supports_on_conflict else KEEP_WORKER_ON_MYSQL
        session.execute(f"{ADD_WORKER} {on_conflict}", until=1 << 61)

    store._engine.write(write)
    return store


def post_call(store, items, claim, while_waiting=lambda: None):
    """Settle and claim with a posted call. ``while_waiting`` runs before the call asks for its group's lock."""
    callbacks = [while_waiting]

    def write(work):
        def work_with_callback(session):
            await_response = session.await_response

            def run_callback_first(key):
                session.send()
                if callbacks:
                    callbacks.pop()()
                return await_response(key)

            session.await_response = run_callback_first
            return work(session)

        return store._engine.write(work_with_callback)

    store._shared_calls._calls_to_post = 1
    return store._exchange_for_waiting_workers(items, claim, write)


def lead(store, claim):
    """Run the posted calls of a claim's group, without taking a task."""
    post_call(store, (), replace(claim, worker="leader", limit=0, reap_until=None))


def join_fleet(store, leader: SqlStore):
    """Make the store append, and let ``leader`` run every claim of the general path that cannot take a run."""
    general_path, close = store._exchange_shared_or_alone, store.close
    orders = "SELECT 1 FROM taskmq_tasks WHERE substr(code, 1, 1)='!' LIMIT 1"

    def follow(items, claim, write, unopened):
        if claim is None or unopened is not None or claim.batches or claim.reservation:
            return general_path(items, claim, write, unopened)
        if claim.runs and claim.limit > 1 and store._engine.read(lambda queries: queries.query(orders)):
            return general_path(items, claim, write, unopened)
        claim = replace(claim, runs=False)
        return post_call(store, items, claim, lambda: lead(leader, claim))

    def close_both():
        close()
        leader.close()

    store._exchange_shared_or_alone, store.close = follow, close_both
    return add_live_worker(store)


def while_locked(store, call):
    """Return the result of a call during which the store holds the locks of the queue ``q`` and of the limits."""

    def work(session):
        session.lock_queues(["q"])
        session.limit_rules()
        return call()

    return store._engine.write(work)


def query(store, statement):
    """Return the rows of a query."""
    return list(store._engine.read(lambda queries: queries.query(statement)))
