"""Small utilities for garbage collection, memory advice and thread pools."""
