"""The parts that ``App`` and its controls delegate to: the registry, enqueueing, schedules and async variants."""
