"""The parts that ``App`` delegates to: the registry, enqueueing, schedules, the context, the inbox and doctor."""
