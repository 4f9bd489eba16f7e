"""The coordinator process. Every host runs one; the leader decides for the job and the others are followers.

`job.py` lists the components that make the decisions, `protocol.py` handles streams and elections, and `server.py` does
the I/O.
"""
