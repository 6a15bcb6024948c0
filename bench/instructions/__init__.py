"""How many instructions and round trips does a task cost? Other load on the machine does not affect these counts."""
