"""A job that trains slowly until FOLDER/hurry exists, so that a test can interrupt it at any time.

    paced.py ddp|fsdp2|pipeline FOLDER

Each rank appends its finished steps to FOLDER/stepsRANK, and finally writes a digest of its state to FOLDER/digestRANK.
"""

import hashlib
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

import holdfast

STEPS = 300


def trained(folder):
    """The newest step that any rank has finished last."""
    return max((int(line) for path in folder.glob("steps*") for line in path.read_text().split()[-1:]), default=0)


def pace(folder, rank, step):
    """Ever slower towards the end, which must not come before the test's faults."""
    with (folder / f"steps{rank}").open("a") as file:
        print(step, file=file)
    if not (folder / "hurry").exists():
        time.sleep(0.1 if step < STEPS // 2 else 1.0)


def layer():
    return torch.nn.Sequential(torch.nn.Linear(18, 18), torch.nn.Dropout(0.1), torch.nn.Tanh())


def pipeline(folder, rows):
    trainer = holdfast.Trainer(
        layers=[layer] * 6,
        loss=torch.nn.functional.mse_loss,
        optimizer=torch.optim.AdamW,
        data=torch.utils.data.TensorDataset(rows, rows.sin()),
        microbatch_size=2,
        microbatches=3,
    )
    for step in trainer.steps(until=STEPS):
        pace(folder, trainer.rank, step.run().step)
    return trainer.rank, trainer.final_state()


def loop(folder, rows, *, sharded):
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    if sharded:
        from torch.distributed.fsdp import fully_shard

        model = fully_shard(layer())
    else:
        model = torch.nn.parallel.DistributedDataParallel(layer())
    optimizer = torch.optim.AdamW(model.parameters())
    batches = rows[rank :: dist.get_world_size()].split(4)
    for step, batch in holdfast.protect(model, optimizer).batches(batches, until=STEPS):
        pace(folder, rank, step)
        model(batch).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
    return rank, {name: value.to_local() if sharded else value for name, value in model.state_dict().items()}


def main(kind, folder):
    torch.manual_seed(0)
    rows = torch.randn(72, 18)
    rank, state = pipeline(folder, rows) if kind == "pipeline" else loop(folder, rows, sharded=kind == "fsdp2")
    digest = hashlib.sha256(b"".join(state[name].numpy().tobytes() for name in sorted(state)))
    (folder / f"digest{rank}").write_text(digest.hexdigest())


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
