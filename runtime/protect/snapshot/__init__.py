"""Snapshots and checkpoints of a script's own loop, under any launcher."""
