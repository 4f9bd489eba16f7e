"""What a run looks like from outside: one model, built from the run's records, and the views of it.

    coordinator ─▶ events.jsonl ──────────────────┐                                        ┌─▶ report.py   HTML
    lease pages ─▶ agent/recorder.py ─▶ steps, ───┴▶ records.py ─▶ model.py ─▶ summary.py ─┼─▶ screen.py   top, demo
                                        host states                steps.py    goodput.py  └─▶ exports.py

Nothing here has any effect on a job.
"""
