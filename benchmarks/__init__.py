"""Benchmarks. Each runs Holdfast and its baseline in turns, and reports ratios."""
