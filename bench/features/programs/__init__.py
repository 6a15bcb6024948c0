"""The programs that ``bench.features`` measures. They use only public names, so they also run with taskmq 1.6."""
