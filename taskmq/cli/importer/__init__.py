"""Import tasks from CSV and JSON files, for ``taskmq enqueue --from``."""
