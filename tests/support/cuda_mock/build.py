"""Compiles the mocks for the installed torch, when their source has changed."""

import fcntl
import importlib.metadata
import importlib.util
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

SOURCE = Path(__file__).parent / "csrc"
TESTS = Path(__file__).resolve().parents[2]
SITE = Path(importlib.util.find_spec("torch").origin).parents[1]
DRIVER = "libcuda.so.1"
# The first two are for CUDA 13 and 12. Triton's wheel has the crt/ headers that the runtime's wheel lacks.
INCLUDES = ("nvidia/cu13", "nvidia/cuda_runtime", "nvidia/nccl", "triton/backends/nvidia", "torch")


def _compile(target, inputs, *flags):
    newest = max(path.stat().st_mtime for path in (*inputs, *SOURCE.glob("*.h")))
    if not target.exists() or target.stat().st_mtime < newest:
        command = [os.environ.get("CXX", "g++"), "-std=c++20", "-O1", "-fPIC", "-pthread", "-Wall"]
        command += [f"-isystem{SITE / folder}/include" for folder in INCLUDES]
        subprocess.run([*command, *inputs, *flags, "-o", f"{target}.partial"], check=True)
        os.rename(f"{target}.partial", target)
    return target


def _build(folder):
    sources = sorted(SOURCE.glob("*.cpp"), key=lambda source: source.stem != "operators")  # That takes longest.
    with ThreadPoolExecutor(os.cpu_count()) as threads:
        operators, *others = threads.map(lambda source: _compile(folder / f"{source.stem}.o", [source], "-c"), sources)
    _compile(folder / DRIVER, others, "-shared", f"-Wl,-soname,{DRIVER}")
    libraries = (f"-L{SITE}/torch/lib", "-lc10", "-lc10_cuda", "-ltorch_cpu", "-ltorch_cuda")
    _compile(folder / "libmock_operators.so", [operators], "-shared", *libraries)
    if not (nvml := folder / "libnvidia-ml.so.1").exists():
        metadata = folder / "cuda_mock-0.dist-info"  # `import torch` calls the entry point of this distribution.
        metadata.mkdir(exist_ok=True)
        (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: cuda_mock\nVersion: 0\n")
        (metadata / "entry_points.txt").write_text(f"[torch.backends]\nmock = {__package__}.controls:install\n")
        nvml.symlink_to(DRIVER)


def _with(name, *folders):
    return {name: os.pathsep.join(map(str, filter(None, [os.environ.get(name), *folders])))}


def environment(shared_folder):
    """The variables with which a process and its children use the mocks."""
    if not (SITE / "torch/lib/libtorch_cuda.so").exists():
        sys.exit("the mock GPUs need the CUDA build of torch: run make test-cuda")
    folder = TESTS.parent / "build" / "cuda-mock" / importlib.metadata.version("torch")
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _build(folder)
    return {
        "CUDA_MOCK_DIR": shared_folder,
        "OMP_NUM_THREADS": "1",
        "TORCH_DISABLE_NATIVE_JIT": "1",
        "TORCH_FR_DUMP_TEMP_FILE": f"{shared_folder}/trace.",
        **_with("LD_PRELOAD", folder / DRIVER),
        **_with("LD_LIBRARY_PATH", folder),
        **_with("PYTHONPATH", TESTS, folder),
    }
