"""Benchmarks of large jobs, on emulated ranks and devices."""
