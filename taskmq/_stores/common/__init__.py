"""Rules and helpers that all stores share."""
