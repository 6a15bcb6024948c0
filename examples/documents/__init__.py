"""A service that summarizes the documents of many customers through a rate-limited language model."""
