"""Deprecated: the parity service's client is in `holdfast.ckpt.parity.client`."""

from ...deprecated import install_aliases

install_aliases(globals())
