"""Code shared by PostgreSQL and MySQL: connections, the server's clock and waking workers."""
