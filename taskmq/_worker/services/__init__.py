"""A worker's background duties: its record, maintenance, endings, schedules, the inbox and probes."""
