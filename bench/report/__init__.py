"""Run the benchmarks, and write their page of the manual."""
