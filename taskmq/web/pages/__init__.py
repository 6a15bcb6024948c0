"""The dashboard's pages. Each is a function from the page context to a template and its variables."""
