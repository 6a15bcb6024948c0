"""The work behind ``taskmq.schedules``: firing ticks, updating options and reporting health."""
