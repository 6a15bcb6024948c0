"""The server's own tables, such as tenants, tokens, queue names and sessions. They share the store's database."""
