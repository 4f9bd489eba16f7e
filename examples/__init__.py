"""Example training scripts, and the model and data that they share."""
