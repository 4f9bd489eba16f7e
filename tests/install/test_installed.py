"""The package is complete when it is installed from a wheel or a git URL. `make long-install` runs these tests.

They install the last commit, not the working tree, into environments that reuse the packages of the running one.
"""

import os
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from holdfast.launcher.cli import bench

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("proto", "ckpt", "runtime", "launcher", "examples", "benchmarks")
NOT_INSTALLED = ("benchmarks/README.md", "benchmarks/results/", "benchmarks/tests/", "examples/clusters/")
PIP_OPTIONS = ("-q", "--no-deps", "--no-build-isolation")
pytestmark = [
    pytest.mark.long,
    pytest.mark.slow("builds and installs the package"),
]


def run(folder: Path, *command: object) -> str:
    """Run a command as a user would, without this checkout on the path, and return its output."""
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}
    done = subprocess.run(
        list(map(str, command)), cwd=folder, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout


def install(folder: Path, requirement: object) -> Path:
    """Install Holdfast into a new environment, and return its `bin` folder."""
    run(folder, sys.executable, "-m", "venv", "--without-pip", "venv")
    (packages,) = folder.glob("venv/lib/python3*/site-packages")
    (packages / "base.pth").write_text("".join(f"{path}\n" for path in sys.path if path.endswith("site-packages")))
    run(folder, folder / "venv/bin/python", "-m", "pip", "install", *PIP_OPTIONS, "--ignore-installed", requirement)
    return folder / "venv/bin"


@pytest.fixture(scope="module")
def commit() -> str:
    return run(ROOT, "git", "rev-parse", "HEAD").strip()


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory, commit: str) -> Path:
    """A wheel that was built from an sdist."""
    folder = tmp_path_factory.mktemp("wheel")
    run(folder, "git", "clone", "-q", ROOT, "source")
    run(folder / "source", "git", "checkout", "-q", commit)
    run(folder / "source", sys.executable, "-Pc", "from setuptools import build_meta; build_meta.build_sdist('..')")
    run(folder, sys.executable, "-m", "pip", "wheel", *PIP_OPTIONS, *folder.glob("*.tar.gz"))
    return next(folder.glob("*.whl"))


@pytest.fixture(scope="module")
def from_wheel(wheel: Path) -> Path:
    return install(wheel.parent, wheel)


def test_the_wheel_of_an_sdist_holds_every_source_file(wheel: Path, commit: str) -> None:
    sources = run(ROOT, "git", "ls-tree", "-r", "--name-only", commit, *PACKAGES).splitlines()
    expected = {
        f"holdfast/{one.removeprefix('runtime/public/')}" for one in sources if not one.startswith(NOT_INSTALLED)
    }
    with zipfile.ZipFile(wheel) as archive:
        assert {name for name in archive.namelist() if ".dist-info/" not in name} == expected


def test_the_demo_and_the_doctor_run_after_an_installation_from_git(commit: str, tmp_path: Path) -> None:
    programs = install(tmp_path, f"git+{ROOT.as_uri()}@{commit}")
    (empty := tmp_path / "empty").mkdir()
    shown = run(empty, programs / "python", "-m", "holdfast", "demo")
    assert "BIT-IDENTICAL" in shown
    assert "; exact" in " ".join(shown.split())
    assert (empty / "demo-out/report.html").is_file()
    assert " 0 failed" in run(empty, programs / "python", "-m", "holdfast", "doctor")


def test_every_benchmark_imports_from_the_wheel(from_wheel: Path, tmp_path: Path) -> None:
    modules = [f"holdfast.benchmarks.{row.target.partition(':')[0]}" for row in bench.ROWS.values()]
    code = "import importlib, sys; print(*(importlib.import_module(name).__file__ for name in sys.argv[1:]))"
    files = run(tmp_path, from_wheel / "python", "-c", code, *modules).split()
    assert len(files) == len(modules)
    assert all(Path(file).is_relative_to(from_wheel.parent) for file in files)


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("campaign --seeds 1 --kills 2 --layouts PP=4", '"failed": []'),
        ("campaign cycles --cycles 1", '"rank0_same_pid": true'),
        pytest.param(
            "campaign soak --minutes 0.1 --layouts 2x2 --kinds kill",
            '"differs": []',
            marks=pytest.mark.skipif(os.geteuid() != 0, reason="emulated hosts need root"),
        ),
    ],
)
def test_a_campaign_runs_in_an_empty_folder(from_wheel: Path, arguments: str, expected: str, tmp_path: Path) -> None:
    assert expected in run(tmp_path, from_wheel / "holdfast", "bench", *arguments.split())
