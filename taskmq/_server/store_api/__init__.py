"""Expose the store's operations to library clients, within the permissions of their token.

These routes follow the same rules as the others: queues are resolved, scopes are checked, and claims go through the
claim pool. As with any store, a library worker holds its tasks under a lease from the claim on. It has no session and
no reservation phase (``_stores/common/server_store.py``).
"""
