"""How many instructions does a task cost? Other load on the machine does not affect these counts."""
