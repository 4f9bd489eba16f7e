"""Train one small decoder with either API, on any number of GPUs or CPUs. `holdfast doctor` runs this script.

    holdfast run --nproc-per-node 2 examples/both_apis.py trainer --out pipeline
    holdfast run --nproc-per-node 2 examples/both_apis.py protect --out ddp

Each rank writes its weights and optimizer state. The model has dropout, so they also depend on the random generators.
"""

import argparse
import json
import os
from dataclasses import replace
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import holdfast
from holdfast.examples.model import PRESETS, build_layers, loss
from holdfast.runtime.base.device.backend import cuda_contexts

CONFIG = replace(PRESETS["nano"], dropout=0.1)


def with_trainer(data: TensorDataset, steps: int, ranks: int) -> dict[str, torch.Tensor]:
    """Train replicas of a two-stage pipeline, or of the entire model if the number of ranks is odd."""
    trainer = holdfast.Trainer(
        layers=build_layers(CONFIG),
        loss=loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters),
        data=data,
        microbatch_size=2,
        microbatches=ranks,
        stages=1 if ranks % 2 else 2,
    )
    for step in trainer.steps(until=steps):
        step.run()
    return trainer.final_state()


def with_protect(data: TensorDataset, steps: int) -> dict[str, torch.Tensor]:
    """Train with DistributedDataParallel."""
    device = (torch.accelerator.is_available() and torch.accelerator.current_accelerator()) or torch.device("cpu")
    if device.type != "cpu":
        device = torch.device(device.type, int(os.environ["LOCAL_RANK"]))
        torch.accelerator.set_device_index(device)
        torch.use_deterministic_algorithms(True)
    dist.init_process_group(dist.get_default_backend_for_device(device))
    torch.manual_seed(dist.get_rank())
    with device:
        layers = nn.Sequential(*(make() for make in build_layers(CONFIG)))
    model = nn.parallel.DistributedDataParallel(layers)
    optimizer = torch.optim.AdamW(model.parameters())
    loader = DataLoader(data, batch_size=2, sampler=DistributedSampler(data))

    run = holdfast.protect(model, optimizer)
    for _, (tokens, targets) in run.batches(loader, until=steps):
        loss(model(tokens.to(device)), targets.to(device)).backward()
        optimizer.step()
        optimizer.zero_grad()
    weights = dict(layers.named_parameters())
    state = {f"{name}@{key}": value for name, one in weights.items() for key, value in optimizer.state[one].items()}
    return {name: tensor.detach().cpu() for name, tensor in (weights | state).items()}


def main() -> None:
    """Train, and write this rank's state."""
    parser = argparse.ArgumentParser(description="Train a small decoder on random tokens with either API.")
    parser.add_argument("api", choices=("trainer", "protect"))
    parser.add_argument("--steps", type=int, default=12)
    parser.add_argument("--out", type=Path, required=True, help="folder for the final state")
    arguments = parser.parse_args()

    os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    rank = os.environ["RANK"]
    ranks = int(os.environ["WORLD_SIZE"])
    tokens = torch.randint(CONFIG.vocab, (10 * ranks, 17), generator=torch.Generator().manual_seed(0))
    data = TensorDataset(tokens[:, :-1], tokens[:, 1:])
    if arguments.api == "trainer":
        state = with_trainer(data, arguments.steps, ranks)
    else:
        state = with_protect(data, arguments.steps)
        dist.destroy_process_group()
    arguments.out.mkdir(parents=True, exist_ok=True)
    named = {f"rank {rank} {name}": tensor.cpu().contiguous() for name, tensor in state.items()}
    save_file(named, arguments.out / f"rank-{rank}.safetensors")
    if torch.cuda.is_initialized():
        record = {"rank": rank, "gpu": torch.cuda.current_device(), "contexts": cuda_contexts()}
        (arguments.out / f"rank-{rank}.contexts").write_text(json.dumps(record))


if __name__ == "__main__":
    main()
