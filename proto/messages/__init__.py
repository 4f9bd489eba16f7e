"""The control messages between ranks, agents and the coordinator, as frozen dataclasses.

Each class has the name and the fields of its message in control.proto, so a new field is one line there and one here.
codec.py converts between the two.
"""
