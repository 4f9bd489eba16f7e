"""The folder that --protect puts on the PYTHONPATH of a script's child processes."""
