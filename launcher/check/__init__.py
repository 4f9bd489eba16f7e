"""`holdfast check`: runs a short job twice unbroken and once with kills, and compares the traces of its ranks."""
