"""Runs jobs of the real frameworks, with one process per rank, and returns what they report.

    lab.deepspeed(2, model="plain", stage=2, steps=6, save={"3": FOLDER})  ──▶  {"losses": {...}, "dump": {...}}

These tests train for minutes, so they run only on request (make test-interop). The tests of a framework that is not
installed are skipped with a reason. Checkpoints that several tests use are created once per session.
"""

import importlib.util
import json
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from support import stacks, warm

FIXTURES = Path(__file__).parent / "fixtures"
RUN_S = 400
"""The first DeepSpeed job of a machine compiles a communication operator, which takes a minute or two."""


class Lab:
    """A working folder, and methods that run the frameworks in it."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.count = 0
        self.made: dict[str, Any] = {}

    def once(self, name: str, make: Callable[[Path], Any]) -> tuple[Path, Any]:
        """Run `make` in a folder of this name on the first call, and reuse the result on later calls."""
        folder = self.root / name
        if name not in self.made:
            self.made[name] = make(folder)
        return folder, self.made[name]

    def deepspeed(self, world: int, **options: Any) -> dict[str, Any]:
        return self._run("deepspeed_run.py", world, {"model": "plain", "dtype": "bf16", "steps": 6, **options})

    def deepspeed_cases(self, world: int, **options: Any) -> None:
        self._run("deepspeed_owner.py", world, options)

    def deepspeed_layouts(self, world: int, **options: Any) -> None:
        self._run("deepspeed_layouts.py", world, options)

    def autotp(self, world: int, **options: Any) -> dict[str, Any]:
        return self._run("autotp_run.py", world, {"tp": 2, "steps": 6, **options})

    def to_universal(self, folder: Path, to: Path) -> None:
        """Run DeepSpeed's own converter. In strict mode it treats the patterns of frozen parameters as errors."""
        tag = (folder / "latest").read_text().strip()
        command = [sys.executable, "-m", "deepspeed.checkpoint.ds_to_universal", "--input_folder", str(folder / tag)]
        command += ["--output_folder", str(to / tag), "--num_extract_workers", "1", "--num_merge_workers", "1"]
        command += ["--no_strict"]
        warm.run(command, env=stacks.environment(stacks.DEEPSPEED), stdin=subprocess.DEVNULL, deadline_s=RUN_S)
        (to / "latest_universal").write_text(tag)

    def fsdp(self, world: int, **options: Any) -> dict[str, Any]:
        return self._run("fsdp_run.py", world, {"steps": 6, **options})

    def _run(self, script: str, world: int, options: dict[str, Any]) -> dict[str, Any]:
        self.count += 1
        work = self.root / f"run-{self.count}"
        work.mkdir()
        options = {**options, "rendezvous": str(work / "rendezvous"), "report": str(work / "report")}
        for key in ("load",):
            if key in options:
                options[key] = str(options[key])
        if "save" in options:
            options["save"] = {step: str(folder) for step, folder in options["save"].items()}
        environment = stacks.environment(() if script == "fsdp_run.py" else stacks.DEEPSPEED)
        logs = [open(work / f"rank-{rank}.log", "wb") for rank in range(world)]  # noqa: SIM115
        ranks = [
            warm.Popen(
                [sys.executable, str(FIXTURES / script), json.dumps(options)],
                env={**environment, "RANK": str(rank), "LOCAL_RANK": str(rank), "WORLD_SIZE": str(world)},
                cwd=work,
                stdin=subprocess.DEVNULL,
                stdout=logs[rank],
                stderr=subprocess.STDOUT,
            )
            for rank in range(world)
        ]
        try:
            codes = [rank.wait(RUN_S) for rank in ranks]
        finally:
            for rank in ranks:
                rank.kill()
                rank.wait()
            for log in logs:
                log.close()
        if any(codes):
            tail = "\n".join((work / "rank-0.log").read_text(errors="replace").splitlines()[-25:])
            pytest.fail(f"{script} {options} ended with {codes}\n{tail}", pytrace=False)
        return torch.load(work / "report", weights_only=True)


@pytest.fixture(scope="session")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Lab:
    if os.environ.get("HOLDFAST_INTEROP") != "1":
        pytest.skip("runs jobs of real frameworks for minutes: make test-interop")
    return Lab(tmp_path_factory.mktemp("lab"))


@pytest.fixture
def deepspeed() -> None:
    """Skip the requesting test unless DeepSpeed is installed."""
    if importlib.util.find_spec("deepspeed") is None:
        pytest.skip("deepspeed is not installed: make test-interop")
