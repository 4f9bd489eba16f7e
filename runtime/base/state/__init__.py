"""The interface to a rank's training state that snapshots, checkpoints and recovery use."""
