"""Run slow jobs on a loaded machine. No rank may be declared lost, and the final loss must match a normal job's.

    PYTHONPATH=tests python -m long.patience [--minutes 3] [--load 4] [--kinds recompile,sleep,...]

Two-rank jobs run one after another while --load processes keep the CPU busy. In each job, one rank stalls three times
in a particular way, for longer than the 2 s that a proven hang may last. The exit code is 1 if any job fails.
"""

import argparse
import ctypes
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

SLOW_S: Final = 3.0
SLOW_STEPS: Final = (4, 8, 12)
STEPS: Final = 14
DEADLINE_S: Final = 900.0


# ---- ways to be slow ------------------------------------------------------------------------------------


def recompile() -> None:
    """Make torch.compile recompile a block, as it does for a new shape."""
    import torch

    torch._dynamo.reset()
    compiled = torch.compile(lambda x: torch.nn.functional.gelu(x @ x.T).softmax(-1).sum())
    compiled(torch.ones(64 + int(time.monotonic()) % 64, 8))


def eigenvectors() -> None:
    """Compute eigenvectors, as Shampoo and SOAP do periodically."""
    import torch

    end = time.monotonic() + SLOW_S
    while time.monotonic() < end:
        torch.linalg.eigh(torch.randn(600, 600).cov())


def first_kernels() -> None:
    """Block in a C call that holds the GIL, like a driver that loads its modules."""
    ctypes.PyDLL(None).usleep(int(SLOW_S * 1e6))


def python_loop() -> None:
    """Spin in a Python loop."""
    end = time.monotonic() + SLOW_S
    while time.monotonic() < end:
        pass


def child() -> None:
    """Wait for a child process."""
    subprocess.run([sys.executable, "-c", f"import time; time.sleep({SLOW_S})"], check=True)


def slow_read() -> None:
    """Block in a read, as from a slow disk or remote service."""
    with subprocess.Popen(["sh", "-c", f"sleep {SLOW_S}; echo"], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.read()


def prompt() -> None:
    """Wait for input at a debugger prompt."""
    import pdb

    reader, writer = os.pipe()
    subprocess.Popen(["sh", "-c", f"sleep {SLOW_S}; echo c"], stdout=writer)
    os.close(writer)
    with open(reader) as stdin, open(os.devnull, "w") as stdout:
        pdb.Pdb(stdin=stdin, stdout=stdout).set_trace()
        time.sleep(0)


def sleep() -> None:
    time.sleep(SLOW_S)


KINDS: Final[dict[str, Callable[[], None]]] = {
    f.__name__: f for f in (recompile, eigenvectors, first_kernels, python_loop, child, slow_read, prompt, sleep)
}
PLACES: Final = ("layer", "optimizer", "loop")


def train(kind: str, place: str) -> None:
    """Run one rank of the job. Rank 1 is slow at `place`, unless `kind` is empty."""
    import torch
    from torch import nn

    from holdfast.runtime import Trainer

    under_way = 0

    def be_slow(where: str) -> None:
        if kind and where == place and under_way in SLOW_STEPS and os.environ["RANK"] == "1":
            KINDS[kind]()

    class Layer(nn.Linear):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            be_slow("layer")
            return super().forward(x)

    class Optimizer(torch.optim.SGD):
        def step(self, closure: Any = None) -> Any:
            be_slow("optimizer")
            return super().step(closure)

    class Data:
        def __len__(self) -> int:
            return 64

        def __getitem__(self, index: int) -> tuple[torch.Tensor, torch.Tensor]:
            x = torch.randn(8, generator=torch.Generator().manual_seed(index))
            return x, x

    trainer = Trainer(
        layers=[lambda: Layer(8, 8)] * 2, loss=nn.functional.mse_loss, data=Data(), microbatch_size=8, microbatches=1,
        optimizer=lambda p: Optimizer(p, lr=0.1),
    )  # fmt: skip
    for step in trainer.steps(until=STEPS):
        under_way = step.number
        be_slow("loop")
        result = step.run()
    if trainer.rank == 0:
        print(f"loss={result.loss!r}", flush=True)


# ---- the jobs -------------------------------------------------------------------------------------------


def run(kind: str, place: str) -> dict[str, Any]:
    """Run one job. Returns its exit code, its last loss and the ranks that were lost."""
    with tempfile.TemporaryDirectory() as folder:
        events = Path(folder) / "events.jsonl"
        command = [
            sys.executable,
            "-m",
            "holdfast.launcher.cli",
            "run",
            "--nproc-per-node",
            "2",
            "--events",
            str(events),
        ]
        started = time.monotonic()
        job = subprocess.run(
            [*command, __file__, "--job", f"{kind}:{place}"],
            capture_output=True, text=True, timeout=DEADLINE_S, cwd=folder, check=False,
            env={**os.environ, "TORCHINDUCTOR_CACHE_DIR": folder},
        )  # fmt: skip
        lost = [
            event for line in events.read_text().splitlines() if (event := json.loads(line))["event"] == "rank_lost"
        ]
    loss = job.stdout.partition("loss=")[2].strip()
    seconds = round(time.monotonic() - started, 1)
    return {
        "kind": kind,
        "place": place,
        "code": job.returncode,
        "loss": loss,
        "s": seconds,
        "lost": lost,
        "said": job.stderr[-3000:],
    }


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=3.0, help="start no new job after this time")
    parser.add_argument("--load", type=int, default=4, help="number of CPU-bound background processes")
    parser.add_argument("--kinds", default=",".join(KINDS), help="comma-separated ways to be slow")
    parser.add_argument("--job", help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    if arguments.job is not None:
        kind, _, place = arguments.job.partition(":")
        train(kind, place)
        return 0
    kinds = arguments.kinds.split(",")
    load = [subprocess.Popen([sys.executable, "-c", "while True: pass"]) for _ in range(arguments.load)]
    wrong, number, end = 0, 0, time.monotonic() + 60 * arguments.minutes
    try:
        healthy = run("", "")
        while number == 0 or time.monotonic() < end:
            job = run(kinds[number % len(kinds)], PLACES[number // len(kinds) % len(PLACES)])
            job["right"] = (job["code"], job["loss"], job["lost"]) == (0, healthy["loss"], [])
            said = job.pop("said")
            print(json.dumps(job), *([] if job["right"] else [said]), flush=True)
            wrong += not job["right"]
            number += 1
    finally:
        for process in load:
            process.kill()
    print(json.dumps({"jobs": number, "wrong": wrong}), flush=True)
    return int(wrong > 0)


if __name__ == "__main__":
    sys.exit(main())
