"""The changes to partitions, limits and delays that the API, commands, dashboard, server and workers share."""
