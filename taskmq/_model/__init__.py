"""The values that all parts of the package exchange, and their validation."""
