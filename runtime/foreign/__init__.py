"""The part of the checkpoint converter that runs in a rank: it resumes from the checkpoint of another framework."""
