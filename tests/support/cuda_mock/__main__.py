"""Runs a command on mock GPUs."""

import os
import subprocess
import sys
import tempfile

from .build import environment

with tempfile.TemporaryDirectory(prefix="cuda-mock-", ignore_cleanup_errors=True) as folder:
    sys.exit(subprocess.call(sys.argv[1:], env=os.environ | environment(folder)))
