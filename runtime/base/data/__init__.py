"""Data sources of the Trainer: datasets, samplers and streams, read as microbatches."""
