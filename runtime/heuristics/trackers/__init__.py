"""Continues the trackers' runs and the output folders of a job in its later processes."""
