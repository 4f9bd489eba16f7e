"""What a script holds: one search of its variables, for the warnings of every job, `holdfast check` and `--drill`."""
