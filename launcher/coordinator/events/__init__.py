"""Decides what follows from lost hosts, bad devices, hangs, drains and new capacity. No I/O."""
