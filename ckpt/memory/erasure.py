"""Deprecated: the erasure code is in `holdfast.ckpt.parity.erasure`."""

from ..deprecated import install_aliases

install_aliases(globals())
