"""An ordinary torchrun script that saves to HOLDFAST_MEMORY with torch.save() and otherwise does not use Holdfast.

ownsaves.py OUT STEPS STEP [WRITER]
    Rank 1 is killed at STEP while rank WRITER (default 0) is writing. If STEP is negative, all ranks wait there.
"""

from __future__ import annotations

import io
import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist


def main() -> None:
    """Train. One rank writes a checkpoint at every step, and rank 0 writes the final weights to OUT."""
    out, steps, hurt = Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3])
    writer = int((*sys.argv, "0")[4])
    dist.init_process_group("gloo")
    torch.manual_seed(1)
    rank, model = dist.get_rank(), torch.nn.Linear(8, 8)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    memory, first = Path(os.environ["HOLDFAST_MEMORY"]), 0
    if saved := sorted(memory.glob("step-*.pt")):
        state = torch.load(saved[-1])
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
        first = state["step"]
    print(f"rank {rank} begins at step {first}", flush=True)
    dist.barrier()
    for step in range(first, steps):
        loss = (model(torch.full((4, 8), step + rank + 1.0)) ** 2).mean()
        loss.backward()
        for parameter in model.parameters():
            dist.all_reduce(parameter.grad)
        optimizer.step()
        optimizer.zero_grad()
        if rank == writer:
            file = io.BytesIO()
            torch.save({"step": step + 1, "model": model.state_dict(), "optimizer": optimizer.state_dict()}, file)
            if step + 1 == abs(hurt) and first == 0:
                file.truncate(file.tell() - 100)  # as if it were still writing
            (memory / f"step-{step + 1:04}.pt").write_bytes(file.getvalue())
        dist.barrier()
        if step + 1 == abs(hurt) and first == 0:
            if hurt > 0 and rank == 1:
                os.kill(os.getpid(), signal.SIGKILL)
            print("here", flush=True)
            dist.recv(torch.zeros(1), 1 - rank)  # until the other one is gone
    if rank == 0:
        torch.save([model.state_dict(), optimizer.state_dict()["state"]], out)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
