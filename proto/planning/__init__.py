"""The plan of a pipeline, and the planners that make it. No I/O."""
