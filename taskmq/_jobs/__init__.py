"""Work that outlives one attempt: workflows, long tasks, the endings of their parts, and schedules."""
