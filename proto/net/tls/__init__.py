"""Mutual TLS between the processes of a job. SECURITY.md describes what it protects."""
