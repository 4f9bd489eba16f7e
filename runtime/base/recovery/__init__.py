"""Restores a rank's state from snapshots in memory, a live replica, or a checkpoint on disk."""
