"""A worker's background duties: its record, maintenance, schedules and probes."""
