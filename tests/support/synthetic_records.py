"""Event and step records of a simulated run, as input for the reporting tools."""

import json
from pathlib import Path
from typing import Any

import numpy as np

from holdfast.proto.lease import SCALAR, StepScalar
from holdfast.proto.scalars import stored_name


class SyntheticRecords:
    """Writes the records of a simulated run with 8 ranks per host. `now` is the simulated time.

    The runtime may not import the launcher, so the caller passes the folder and the dtype of the step records.
    """

    def __init__(
        self, events: Path, records: Path, dtype: np.dtype[Any], ranks: int, job: str, now: float = 1.7e9, step: int = 0
    ) -> None:
        self.events, self.steps, self._dtype = events, records / "steps-00000000.bin", dtype
        self.steps.parent.mkdir(parents=True)
        self.now, self.step, self.generation = now, step, 0
        self.members = dict.fromkeys(range(ranks), 0)
        self.event("coordinator_started", job=job)
        for rank in self.members:
            if rank % 8 == 0:
                self.event("host_joined", host=rank // 8, name=f"node{rank // 8}")
            self.event("rank_started", rank=rank, incarnation=0, host=rank // 8)
        self.now += 5.0
        self.form()

    def event(self, kind: str, **fields: object) -> None:
        with self.events.open("a") as file:
            print(json.dumps({"time": self.now, "event": kind, **fields}), file=file)

    def form(self, **fields: object) -> None:
        self.generation += 1
        self.event("formed", generation=self.generation, members=self.members, resume_step=self.step, **fields)

    def train(self, count: int, seconds: float = 1.0, worse: float = 0.0) -> None:
        commits, nth = np.zeros(count, self._dtype), np.arange(1, count + 1)
        commits["step"], commits["time"] = self.step + nth, self.now + seconds * nth
        commits["loss"] = 1.5 + 8 / commits["step"] ** 0.2 + np.sin(commits["step"]) / 20 + worse
        commits[["seconds", "tokens", "generation", "trainer"]] = seconds, 4096, self.generation, 1
        with self.steps.open("ab") as file:
            file.write(commits.tobytes())
        self.step, self.now = self.step + count, self.now + count * seconds

    def measure(self, step: int, **scalars: float) -> None:
        with self.steps.with_name("scalars-00000000.bin").open("ab") as file:
            for name, value in scalars.items():
                file.write(SCALAR.pack(*StepScalar(value, step, self.generation, 1, stored_name(name))))

    def fail(self, rank: int, reason: str = "SIGKILL", back: int = 0, reform_s: float = 2.0) -> None:
        """Lose a rank 0.5 s into a step. Detection takes 0.25 s; the restore and the next step take 1 s each."""
        cause = {"rank": rank, "reason": reason}
        self.now += 0.75
        self.event("rank_lost", **cause)
        self.members[rank] += 1
        self.event("rank_started", rank=rank, incarnation=self.members[rank], host=rank // 8)
        self.now, self.step = self.now + reform_s, self.step - back
        self.form()
        self.now += 1.0
        self.train(1)
        spans = {"detect_ms": 250, "reform_ms": reform_s * 1e3, "restore_ms": 1000, "resume_ms": 1000}
        facts = {"generation": self.generation, "resume_step": self.step - 1, "sources": {"snapshot": {}}}
        self.event("recovery", causes=[cause], exact=True, **facts, **spans)
