"""Restores the variables of a script's own loop."""
