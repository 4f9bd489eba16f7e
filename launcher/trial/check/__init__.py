"""`holdfast check`: why a run with kills differs from an uninterrupted one, and the verdict."""
