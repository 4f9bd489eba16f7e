"""Deprecated: the protector is in `holdfast.ckpt.parity`."""
