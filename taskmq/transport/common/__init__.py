"""Rules and helpers that all stores share, and that need no optional protocol."""
