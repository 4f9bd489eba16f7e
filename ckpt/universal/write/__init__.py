"""Streaming, resumable and atomic writing of checkpoints in Holdfast's format."""
