"""The module by which earlier releases ran `holdfast bench lost_time recovery`."""

from __future__ import annotations

from holdfast.benchmarks.harness.rows import exec_row

if __name__ == "__main__":
    exec_row("recovery")
