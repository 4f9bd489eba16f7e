"""Benchmarks of checkpoint conversion."""
