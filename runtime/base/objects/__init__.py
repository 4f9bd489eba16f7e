"""Reads the user's objects. Invariant: nothing here runs the user's code."""
