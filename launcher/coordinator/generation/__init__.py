"""Ends a generation and forms the next one. No I/O."""
