"""Set up and end a worker's process."""
