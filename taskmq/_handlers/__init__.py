"""How handlers are declared and called: signatures, argument conversion, context and hooks."""
