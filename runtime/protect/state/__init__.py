"""Finds the state in the objects that a script passes to protect(), and captures and restores it."""
