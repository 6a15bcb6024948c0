"""The actions that the API, commands, dashboard, server and workers share: on tasks, keys, customers and limits."""
