"""Real servers, proxies and fault injection for the tests and benchmarks."""
