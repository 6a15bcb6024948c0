"""The RabbitMQ store. Tasks are kept in quorum queues; results, keys and schedules in an optional state database."""
