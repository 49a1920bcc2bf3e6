"""Rolling restarts of real applications during their jobs and requests."""
