"""The Trainer of torchtitan."""
