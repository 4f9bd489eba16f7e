"""Training scripts for Holdfast and the systems that it is compared with."""
