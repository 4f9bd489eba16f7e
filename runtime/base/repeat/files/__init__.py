"""Keeps a repeated setup from destroying the files that training has written."""
