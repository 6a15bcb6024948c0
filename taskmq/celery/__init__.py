"""Run a Celery project on taskmq, which replaces its broker, worker and beat. See celery.md.

Import this package where the Celery app is created, and set the broker::

    import taskmq.celery

    app = Celery("proj", broker="taskmq://")

Then start ``taskmq worker proj.celery:app``. Apps with any other broker keep working as before.
"""

from taskmq._utils.extras import how_to_install

try:
    import celery as _celery  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"taskmq.celery needs Celery: {how_to_install('celery')}", name="celery") from error

from taskmq.celery.apps import app_for
from taskmq.celery.install import install as _install

_install()

__all__ = ["app_for"]
