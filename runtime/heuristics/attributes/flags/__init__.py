"""Decides which of a program's boolean attributes a recovery restores."""
