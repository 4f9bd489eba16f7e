"""The Trainer of Lightning, under both of its package names."""
