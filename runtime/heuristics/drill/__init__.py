"""A rank's part in `--drill`, under both APIs: record a few steps, repeat them in a new process, compare."""
