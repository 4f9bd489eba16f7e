"""Copies a rank's state into the host's snapshot manager after each committed step."""
