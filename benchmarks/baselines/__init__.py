"""Training scripts for the systems that Holdfast is compared with."""
