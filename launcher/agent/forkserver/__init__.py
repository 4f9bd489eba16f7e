"""The fork server, which imports torch once and forks standby processes that become ranks."""
