"""The waits of a small customer while the tasks of a large customer arrive or leave."""
