"""The values that all layers exchange, such as messages, queue settings and retry policies, and their validation."""
