"""The migrations of the model that has no table."""
