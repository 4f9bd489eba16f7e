"""Expert parallelism: each slice of the experts stays on the replica that owns it, and the tokens travel."""
