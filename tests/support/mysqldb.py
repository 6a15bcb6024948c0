"""The check for mysqlclient, which ``make test-all`` compiles."""

from importlib.util import find_spec

from tests.support.servers import skip_without


def need_mysqldb() -> None:
    """Skip the test if mysqlclient is not installed, or fail it with ``CI=true``."""
    if find_spec("MySQLdb") is None:
        skip_without("mysqlclient", "apt-get install libmariadb-dev pkg-config gcc, then pip install mysqlclient")
