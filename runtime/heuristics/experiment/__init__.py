"""Tells whether a checkpoint belongs to the training that resumes from it."""
