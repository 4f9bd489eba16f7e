"""Training scripts that the tests run as jobs."""
