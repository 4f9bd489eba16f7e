"""The records of a run, and the model that is built from them.

coordinator ─────▶ events.jsonl ──────┐
agent's recorder ▶ steps, host states ┴▶ files.py ─▶ model.py ─▶ summary.py
                                                     steps.py    goodput.py
"""
