"""Tensor and expert parallelism: finds the regions of a model that can be sliced, checks them, and runs them."""
