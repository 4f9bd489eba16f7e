"""Faster restarts of a script: healthy ranks that keep running, and standbys that are prepared in advance."""
