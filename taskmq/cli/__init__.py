"""The ``taskmq`` command line. Each command has its own module, which is imported only when it is run."""
