"""Implementation of `holdfast.protect()`, which makes a user's own training loop fault-tolerant."""
