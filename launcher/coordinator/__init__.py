"""The coordinator process. Every host runs one; the leader decides for the job and the others are followers.

    rpc/ ──▶ dispatch.py ──▶ events/ ──▶ generation/ ──▶ job.py ──▶ recovery/ ──▶ script/ ──▶ placement/ ──▶ state/

`Job` holds the state. Each event is a function of it that returns actions, and only rpc/ carries them out.
"""
