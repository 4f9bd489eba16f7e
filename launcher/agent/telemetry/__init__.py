"""The run folder's step records and the Prometheus endpoint."""
