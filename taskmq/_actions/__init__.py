"""The actions that end, retry and delete tasks, shared by the API, commands, dashboard, server and workers.

No other code above the stores calls these store operations, because each action has rules that the store does not
know. ``tests/actions/test_actions.py`` enforces that.
"""
