"""SQL that engines share."""
