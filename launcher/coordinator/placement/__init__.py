"""Decides where ranks, layers and parity are placed. No I/O."""
