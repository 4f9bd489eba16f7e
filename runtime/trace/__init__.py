"""The trace that ranks write for `holdfast check`: digests of the state and of the script's variables at each step."""
