"""Utilities for the project's own tests and benchmarks. They are not a public API."""
