"""A rank as a member of a job: its connection to the agent and coordinator, heartbeats and shutdown."""
