"""Data parallelism of the Trainer: gradient reduction, ZeRO-1 and the barrier that commits a step."""
