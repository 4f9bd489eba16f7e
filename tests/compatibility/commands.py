"""Runs Holdfast's commands as a user would."""

import contextlib
import io
import os

from holdfast.launcher import cli


def call(*argv):
    """Exit code and standard output of `holdfast ARGV`, run in this process."""
    output = io.StringIO()
    with contextlib.redirect_stdout(output), contextlib.redirect_stderr(io.StringIO()):
        try:
            code = cli.main([str(word) for word in argv])
        except SystemExit as stop:
            code = stop.code
    return code, output.getvalue()


def clean_environment():
    others = {key: value for key, value in os.environ.items() if not key.startswith("HOLDFAST_")}
    return others | {"HOLDFAST_REPORT": "0"}
