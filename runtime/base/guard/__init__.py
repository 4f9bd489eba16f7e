"""What both APIs observe about a bad step. proto/recovery/bad_steps.py decides, and each API repeats or undoes it."""
