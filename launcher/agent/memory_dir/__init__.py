"""The `HOLDFAST_MEMORY` folder, for checkpoints that a script writes itself."""
