"""The store on Redis Cluster, where a script can access only one queue."""
