"""Compiles the simulated GPU, once for each version of its source and of torch."""

import fcntl
import hashlib
import importlib.metadata
import importlib.util
import os
import subprocess
from pathlib import Path

SOURCE = Path(__file__).parent / "csrc"
TESTS = Path(__file__).resolve().parents[2]
LIBRARY = "SIMULATED_GPU_LIBRARY"
"""The environment variable with the path of the compiled library."""


def build():
    """Return the path of the library. Its folder is also a distribution whose entry point loads the library."""
    torch = Path(importlib.util.find_spec("torch").origin).parent
    inputs = [f"{torch} {importlib.metadata.version('torch')}", *map(Path.read_text, sorted(SOURCE.iterdir()))]
    cache = Path(os.environ.get("SIMULATED_GPU_CACHE", TESTS.parent / "build" / "simulated-gpu"))
    folder = cache / hashlib.sha256("".join(inputs).encode()).hexdigest()[:16]
    metadata, library = folder / "simulated_gpu-0.dist-info", folder / "libsimulated_gpu.so"
    metadata.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not library.exists():
            (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: simulated_gpu\nVersion: 0\n")
            (metadata / "entry_points.txt").write_text(f"[torch.backends]\nsim = {__package__}.device:register\n")
            command = [os.environ.get("CXX", "g++"), "-std=c++20", "-O1", "-fPIC", "-shared", SOURCE / "library.cpp"]
            command += [f"-I{torch}/include", f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib", "-lc10", "-ltorch_cpu"]
            subprocess.run([*command, "-o", folder / "partial.so"], check=True)
            (folder / "partial.so").rename(library)
    return library


def environment():
    """The environment variables with which `import torch` loads the simulated GPU."""
    library = build()
    folders = [os.environ.get("PYTHONPATH"), str(TESTS), str(library.parent)]
    return {LIBRARY: str(library), "PYTHONPATH": os.pathsep.join(filter(None, folders))}
