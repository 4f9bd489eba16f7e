"""A virtual environment for each peer, made once from PyPI, that stands upon the running one by a .pth file.

So every peer runs on the same torch as Holdfast, and none is imported where it is not measured.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "holdfast" / "bench"
INSTALLS = {
    # It imports a class that newer releases of OpenTelemetry have dropped.
    "torchft": [["opentelemetry-sdk==1.39.0", "opentelemetry-exporter-otlp-proto-http==1.39.0", "torchft==0.2.0"]],
    "lm-resiliency": [["--no-deps", "lm-resiliency==0.2.0"]],
    "deepspeed": [["setuptools>=77", "huggingface_hub"], ["--no-build-isolation", "deepspeed==0.19.8"]],
    "matplotlib": [["matplotlib>=3.8"]],
}


def packages_of(python: Path) -> Path:
    """Where the environment of that interpreter has its own packages."""
    return next(python.parents[1].glob("lib/python3*/site-packages"))


def environment(name: str) -> Path:
    """The interpreter that has that peer. Raises RuntimeError with pip's last line if it cannot be installed."""
    folder = CACHE / f"{name}-{sys.implementation.cache_tag}"
    python, stamp = folder / "bin" / "python", folder / "installed"
    if not python.exists():
        _run([sys.executable, "-m", "venv", "--clear", str(folder)])
    base = "".join(f"{path}\n" for path in sys.path if path.endswith("-packages"))
    (packages_of(python) / "base.pth").write_text(base)
    wanted = f"{INSTALLS[name]}\n{base}"  # another base may lack what this one had
    if not stamp.exists() or stamp.read_text() != wanted:
        print(f"installing {name} in {folder}", file=sys.stderr, flush=True)
        for words in INSTALLS[name]:
            _run([str(python), "-m", "pip", "install", "-q", "--disable-pip-version-check", *words])
        stamp.write_text(wanted)
    return python


def _run(command: list[str]) -> None:
    done = subprocess.run(command, env={**os.environ, "DS_BUILD_OPS": "0"}, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"it cannot be installed: {done.stderr.strip().rpartition(chr(10))[2]}")


def draw(kind: str, values: object, path: Path) -> None:
    """One of the plots of plot.py. Raises RuntimeError."""
    command = [environment("matplotlib"), Path(__file__).with_name("plot.py"), kind, path]
    if subprocess.run(command, input=json.dumps(values), text=True, check=False).returncode:
        raise RuntimeError(f"{path.name} could not be drawn")
