"""The decisions that only a `protect()` script needs. No I/O."""
