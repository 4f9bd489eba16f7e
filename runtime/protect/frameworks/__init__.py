"""The integrations with transformers, TRL, Accelerate and Lightning, and the hooks of `--protect`."""
