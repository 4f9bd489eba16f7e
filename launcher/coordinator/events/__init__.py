"""Decides what follows from the events of ranks, hosts and devices, and from drains. No I/O."""
