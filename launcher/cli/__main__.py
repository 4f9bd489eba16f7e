"""`python -m holdfast.launcher.cli` is the `holdfast` command."""

from . import command

command()
