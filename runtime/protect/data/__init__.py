"""Resumable data loading under `protect()`."""
