"""Snapshots and checkpoints of a script's own loop, and the choice of the step to resume from."""
