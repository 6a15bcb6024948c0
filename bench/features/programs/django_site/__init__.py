"""A Django project with two tasks."""
