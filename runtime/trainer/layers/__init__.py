"""The layers that a Trainer rank holds, with their optimizer state and tied weights."""
