"""The API's route handlers, with one module per resource."""
