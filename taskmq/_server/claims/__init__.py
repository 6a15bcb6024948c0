"""Schedule workers' claims fairly and run them against the store."""
