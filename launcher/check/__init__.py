"""`holdfast check`: runs a short job twice uninterrupted and once with kills, and compares the ranks' traces."""
