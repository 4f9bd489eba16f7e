"""Long fault campaigns, run by `make test-long`."""
