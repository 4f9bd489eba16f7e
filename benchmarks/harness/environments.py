"""A cached virtual environment for each baseline system, installed from PyPI.

A .pth file gives each environment access to the running one. Every baseline therefore uses the same torch as Holdfast,
and none is imported by jobs that do not measure it.
"""

import importlib.util
import json
import os
import subprocess
import sys
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "holdfast" / "bench"
INSTALLS = {
    # torchft imports a class that newer releases of OpenTelemetry have removed.
    "torchft": [["opentelemetry-sdk==1.39.0", "opentelemetry-exporter-otlp-proto-http==1.39.0", "torchft==0.2.0"]],
    "lm-resiliency": [["--no-deps", "lm-resiliency==0.2.0"]],
    "deepspeed": [["setuptools>=77", "huggingface_hub"], ["--no-build-isolation", "deepspeed==0.19.8"]],
    "matplotlib": [["matplotlib>=3.8"]],
}


def require(package: str, purpose: str) -> None:
    """Exit with code 2 and a one-line error unless an optional package is installed."""
    if importlib.util.find_spec(package) is None:
        print(f"holdfast: error: {purpose} needs {package}: pip install {package}", file=sys.stderr)
        raise SystemExit(2)


def model_folder(name: str) -> str:
    """Download a model if necessary, and return its folder. Ranks then start without a request to the hub."""
    if Path(name).is_dir():
        return str(Path(name).resolve())
    from transformers.utils import cached_file

    cached_file(name, "model.safetensors")
    return str(Path(cached_file(name, "config.json")).parent)


def packages_of(python: Path) -> Path:
    """Return the site-packages folder of an interpreter's environment."""
    return next(python.parents[1].glob("lib/python3*/site-packages"))


def environment(name: str) -> Path:
    """Return the interpreter for a baseline. Raises RuntimeError with pip's last line if installation fails."""
    folder = CACHE / f"{name}-{sys.implementation.cache_tag}"
    python, stamp = folder / "bin" / "python", folder / "installed"
    if not python.exists():
        _run([sys.executable, "-m", "venv", "--clear", str(folder)])
    base = "".join(f"{path}\n" for path in sys.path if path.endswith("-packages"))
    (packages_of(python) / "base.pth").write_text(base)
    wanted = f"{INSTALLS[name]}\n{base}"  # A different base environment may lack some dependencies.
    if not stamp.exists() or stamp.read_text() != wanted:
        print(f"installing {name} in {folder}", file=sys.stderr, flush=True)
        for words in INSTALLS[name]:
            _run([str(python), "-m", "pip", "install", "-q", "--disable-pip-version-check", *words])
        stamp.write_text(wanted)
    return python


def _run(command: list[str]) -> None:
    done = subprocess.run(command, env={**os.environ, "DS_BUILD_OPS": "0"}, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"installation failed: {done.stderr.strip().rpartition(chr(10))[2]}")


def draw(kind: str, values: object, path: Path) -> None:
    """Draw one of the plots of plot.py. Raises RuntimeError on failure."""
    command = [environment("matplotlib"), Path(__file__).with_name("plot.py"), kind, path]
    if subprocess.run(command, input=json.dumps(values), text=True, check=False).returncode:
        raise RuntimeError(f"{path.name} could not be drawn")
