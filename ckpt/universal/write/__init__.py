"""What writes a checkpoint of ours: streaming, resumable, all or nothing."""

from ...deprecated import install_aliases

install_aliases(globals())
