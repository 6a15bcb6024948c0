"""Claim tasks, renew their leases and settle their outcomes."""
