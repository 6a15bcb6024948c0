"""A browser dashboard for any store: inspect failures, waiting tasks and queue order, and act on them.

``taskmq web`` serves it. Mount ``Dashboard`` to embed it in your own application.
"""

from taskmq.web.access import Access
from taskmq.web.dashboard import Dashboard

__all__ = ["Access", "Dashboard"]
