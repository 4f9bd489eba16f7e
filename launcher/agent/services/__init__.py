"""The daemons that run beside the ranks: coordinator, snapshot manager, parity service and checkpoint saver."""
