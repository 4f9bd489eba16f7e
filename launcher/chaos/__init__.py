"""The parts of `holdfast chaos`: fault schedules, fault injection, emulated hosts, and invariant checks."""
