"""The agent: the `holdfast run` process of one host, which starts, supervises and stops that host's ranks."""
