"""The rank's device: its selection, random number generators, and copies to and from host memory."""
