"""Benchmarks of step time and protection overhead without failures."""
