"""Deprecated: the placement of parity is in `holdfast.ckpt.parity.placement`."""

from ..deprecated import install_aliases

install_aliases(globals())
