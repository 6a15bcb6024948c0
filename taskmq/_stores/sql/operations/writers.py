"""Read and raise the oldest release that may write to the database (schema/version.py)."""

from taskmq._stores.sql.engine import Engine
from taskmq._stores.sql.session import Session
from taskmq._stores.values.releases import ANY_RELEASE, PLANS_RELEASE

_READ = f"SELECT max(version) FROM taskmq_schema WHERE version>={PLANS_RELEASE}"
_INTO = "INTO taskmq_schema(version) VALUES (:release)"


class SqlWriters:
    """The record of the oldest writer in the SQL store."""

    _engine: Engine

    def oldest_writer(self) -> int:
        ((release,),) = self._engine.read(lambda queries: queries.query(_READ))
        return int(release or ANY_RELEASE)

    def raise_oldest_writer(self, release: int) -> None:
        self._engine.write(lambda session: _add_record(session, release))


def _add_record(session: Session, release: int) -> None:
    has_on_conflict = session.dialect.supports_on_conflict
    session.execute(
        f"INSERT {_INTO} ON CONFLICT DO NOTHING" if has_on_conflict else f"INSERT IGNORE {_INTO}", release=release
    )
