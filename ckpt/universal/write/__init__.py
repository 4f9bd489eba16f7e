"""Streaming, resumable and atomic writing of checkpoints in Holdfast's format."""

from ...deprecated import install_aliases

install_aliases(globals())
