"""Deprecated: the parity service is in `holdfast.ckpt.parity`."""
