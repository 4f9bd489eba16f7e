"""Starts, monitors and replaces the ranks of one host."""
