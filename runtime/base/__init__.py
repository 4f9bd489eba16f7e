"""What both APIs stand on: a rank's membership, its state, snapshots and recovery. It imports neither API.

The launcher also uses `compat/`, `repeat/` and `children/`, which do not import torch.
"""
