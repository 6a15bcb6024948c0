"""Support for declaring and calling handlers: signatures, argument conversion, context and hooks."""
