"""The forms of state that other frameworks lay out in their own way. registry.py loads each only in its jobs."""
