"""The settings, from the environment. taskmq itself reads ``TASKMQ_ENCRYPTION_KEYS``."""

import os

from sqlalchemy import make_url

DATABASE_URL = make_url(os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///documents.db"))
STORE_URL = os.environ.get("TASKMQ_URL") or DATABASE_URL.set(
    drivername=DATABASE_URL.get_backend_name()
).render_as_string(hide_password=False)

PROVIDER_URL = os.environ.get("PROVIDER_URL", "http://127.0.0.1:8001")
PERIOD = float(os.environ.get("PROVIDER_PERIOD", "5"))
"""The provider allows ``REQUESTS`` requests and ``TOKENS`` tokens in any period of this many seconds."""
REQUESTS = int(os.environ.get("PROVIDER_REQUESTS", "100"))
TOKENS = int(os.environ.get("PROVIDER_TOKENS", "6000"))
