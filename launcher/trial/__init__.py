"""Trials of a job: the one runner, record and comparison behind `check`, `chaos`, `bench script` and `doctor`.

    runner.py, faults/ ──▶ the ranks' trace and the event record ──▶ record.py ──▶ comparison.py ──▶ check/, bench/

Each command in cli/ is a preset: it chooses the runs and their faults, and presents the comparison.
"""
