"""What PostgreSQL and MySQL share beyond SQL: connections, clock, wake-ups."""
