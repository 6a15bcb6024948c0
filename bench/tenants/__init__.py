"""Measure how applications affect one another, and the gain from several servers, with default settings.

python -m bench.tenants [sqlite] [postgresql] [mariadb] [TASKS]    there is an application for each hundred TASKS
"""
