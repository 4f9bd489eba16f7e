"""The faults of a trial: scripted kills, seeded schedules, their injection, and emulated hosts."""
