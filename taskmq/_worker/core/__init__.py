"""The values and small tools that all parts of a worker share."""
