"""Run one attempt of a handler, and turn its result into an outcome."""
