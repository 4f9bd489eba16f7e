"""The fork server can share the real frameworks. Other tests fork from an image, which would hide an exclusion."""

import importlib.util
import os
import subprocess
import sys

import pytest

MODULES = (
    *("scipy.linalg", "datasets", "transformers.trainer", "accelerate", "peft", "trl.trainer.sft_trainer"),
    *("lightning", "pytorch_lightning", "sentence_transformers", "deepspeed"),
)
LEARN = """
import sys
from holdfast.launcher.agent.forkserver import recorded_imports, server

server.preload([])
excluded = recorded_imports.import_recorded(recorded_imports.Imported(tuple(sys.argv[1:]), {}, ()), ())
assert not excluded, excluded
assert all(name in sys.modules for name in sys.argv[1:])
server.settle()
assert sys.modules["transformers.conversion_mapping"]._checkpoint_conversion_mapping_cache
"""


@pytest.mark.slow("imports every framework")
def test_no_installed_framework_is_excluded_from_the_fork_server():
    installed = [name for name in MODULES if importlib.util.find_spec(name.partition(".")[0])]
    assert "transformers.trainer" in installed
    environment = {**os.environ, "OMP_NUM_THREADS": "2"}  # OpenBLAS then starts threads
    run = subprocess.run([sys.executable, "-c", LEARN, *installed], capture_output=True, text=True, env=environment)
    assert run.returncode == 0, run.stderr
