"""What makes any script one that survives."""
