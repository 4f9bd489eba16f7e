"""Storage of training state: in-memory snapshots, parity and disk checkpoints. This module does not import torch."""

if __name__ != "holdfast.ckpt":
    raise ImportError(f"import holdfast.ckpt, not {__name__}: the checkout itself is on sys.path")
