"""Benchmarks of checkpoint conversion, saving, loading and verification."""
