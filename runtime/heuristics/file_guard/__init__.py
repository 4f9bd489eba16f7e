"""Keeps a repeated setup from destroying files."""
