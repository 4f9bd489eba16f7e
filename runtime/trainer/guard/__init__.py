"""The guard against bad steps: what is suspicious, how a step is redone, and where a wrong value came from."""
