"""Deprecated: the client of a protector is in `holdfast.ckpt.parity.client`."""

from ...deprecated import install_aliases

install_aliases(globals())
