"""`holdfast doctor`: measures the hosts of a cluster, runs small jobs on them, and judges the results."""
