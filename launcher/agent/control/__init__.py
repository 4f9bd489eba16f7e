"""The agent's connection to the leading coordinator."""
