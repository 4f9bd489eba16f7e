"""What the leader knows about ranks, hosts and generations. No I/O."""
