"""Deprecated: the resumable loader is in `holdfast.runtime.protect.data.loader`."""

from holdfast.ckpt.deprecated import install_aliases

install_aliases(globals())
