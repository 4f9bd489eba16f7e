"""Benchmarks. `holdfast bench --help` lists them, and benchmarks/README.md describes the method."""
