"""The runtime side of `holdfast replay`: one step of a job, run again by a single process."""
