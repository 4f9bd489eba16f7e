"""Keeps a repeated setup from destroying files, and undoes what the steps of a trial write."""
