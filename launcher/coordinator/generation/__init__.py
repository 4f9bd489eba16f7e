"""Ends a generation, forms the next one, and reports the recovery. No I/O."""
