"""Benchmarks of recovery time."""
