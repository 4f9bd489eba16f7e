"""The state of a DeepSpeed engine."""
