"""Observability: a model of a run, built from its records, and the views of that model.

    coordinator ─────▶ events.jsonl ──────┐                                        ┌─▶ report.py   HTML
    agent's recorder ▶ steps, host states ┴▶ records.py ─▶ model.py ─▶ summary.py ─┼─▶ screen.py   top, demo
                                                           steps.py    goodput.py  └─▶ exports.py

Nothing in this package affects a job.
"""
