"""Restores what training changes in a script's own variables, and in the program's objects that those lead to.

    script.py      which variables count, and when they are assigned; frames.py and liveness.py find them
    baseline.py    finds what differs from the values before training; kinds.py classifies those
    records.py     describes a difference for a snapshot, and applies it; trees.py does that for new values
    flags.py       decides whether a flag comes back, or the block that it guards runs again
    wrappers.py    continues an enumerate() or a zip() around the loop
    exits.py       decides whether the training loop can be left early

Invariant: only changes are stored, so a resumed script keeps its own settings.
"""
