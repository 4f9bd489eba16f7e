"""What `holdfast chaos` is made of: schedules, faults, emulated hosts, and the invariants that it checks."""
