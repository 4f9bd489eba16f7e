"""Detects hangs, and follows each recovery from the failure to its report. No I/O."""
