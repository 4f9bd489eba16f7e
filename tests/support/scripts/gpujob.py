"""A small job on the accelerator: a Trainer with ties, clipping and dropout, or a protect() loop with DDP or FSDP2.

Each rank writes its final state, and how many bytes it copied between device and host during the steps.
"""

import argparse
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn

import holdfast

WORDS = 32


class Block(nn.Module):
    def __init__(self, width):
        super().__init__()
        self.linear, self.drop = nn.Linear(width, width), nn.Dropout(0.1)

    def forward(self, hidden):
        return hidden + self.drop(torch.tanh(self.linear(hidden)))


class Head(nn.Linear):
    holdfast_ties = {"weight": (0, "weight")}  # noqa: RUF012


def loss(logits, target):
    return nn.functional.cross_entropy(logits.flatten(0, 1), target.flatten())


def samples():
    words = (torch.arange(5) * torch.arange(1, 65)[:, None] + 3) % WORDS
    return torch.utils.data.TensorDataset(words[:, :-1], words[:, 1:])


def copied_bytes():
    if "SIMULATED_GPU_LIBRARY" not in os.environ:
        return 0
    from support.simulated_gpu import device

    return device.bytes_to_host() + device.bytes_from_host()


def before_step(arguments, rank, step):
    """Hang the device once if asked to, and keep the job from finishing before the test has killed a host."""
    marker = arguments.out.parent / "hung"
    if arguments.hang == f"{rank}:{step}" and not marker.exists():
        from support.simulated_gpu import device

        marker.touch()
        device.hang()
    if arguments.slow_until is not None and not arguments.slow_until.exists():
        time.sleep(0.3 * step)
        last = arguments.steps if arguments.kind == "trainer" else arguments.steps - 1  # protect() counts from 0
        while step == last and not arguments.slow_until.exists():
            time.sleep(0.05)


def pipeline(arguments):
    width = arguments.width
    trainer = holdfast.Trainer(
        layers=[lambda: nn.Embedding(WORDS, width), *[lambda: Block(width)] * 2, lambda: Head(width, WORDS)],
        loss=loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=1e-2),
        data=samples(),
        microbatch_size=2,
        microbatches=4,
        clip_norm=0.1,
        stages=arguments.stages,
        device=arguments.device,
    )
    copied = []
    for step in trainer.steps(until=arguments.steps):
        before_step(arguments, trainer.rank, step.number)
        step.run()
        copied.append(copied_bytes())
    return trainer.rank, trainer.final_state(), copied


def own_loop(arguments):
    device = torch.device(torch.accelerator.current_accelerator().type, int(os.environ["LOCAL_RANK"]))
    torch.accelerator.set_device_index(device)
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    torch.use_deterministic_algorithms(True)
    dist.init_process_group(dist.get_default_backend_for_device(device))
    rank, width = dist.get_rank(), arguments.width
    torch.manual_seed(0)
    net = nn.Sequential(nn.Embedding(WORDS, width), Block(width), nn.Linear(width, WORDS)).to(device)
    if arguments.kind == "ddp":
        model = nn.parallel.DistributedDataParallel(net, device_ids=[device.index])
    else:
        from torch.distributed.fsdp import fully_shard

        mesh = dist.device_mesh.DeviceMesh.from_group(dist.group.WORLD, device.type)
        fully_shard(net[1], mesh=mesh)
        model = fully_shard(net, mesh=mesh)
    torch.manual_seed(1 + rank)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    run = holdfast.protect(model, optimizer)
    at, data = run._implementation._session.injector.at, samples()
    for step in run.steps(until=arguments.steps):
        before_step(arguments, rank, step)
        inputs, target = (part.to(device, non_blocking=True) for part in data[(4 * step + 2 * rank) % 60 :])
        at("forward", step)
        value = loss(model(inputs[:2]), target[:2])
        at("backward", step)
        value.backward()
        at("exchange", step)  # the host is ahead of the device, whose collectives are still running
        optimizer.step()
        at("optimizer", step)  # the update is queued, or running
        optimizer.zero_grad()
    state = {f"{rank}.{name}": getattr(one, "_local_tensor", one) for name, one in net.named_parameters()}
    return rank, state, []


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=("trainer", "ddp", "fsdp"))
    parser.add_argument("--steps", type=int, default=10)
    parser.add_argument("--width", type=int, default=256)
    parser.add_argument("--stages", type=int)
    parser.add_argument("--device")
    parser.add_argument("--hang", metavar="RANK:STEP")
    parser.add_argument("--slow-until", type=Path, metavar="FILE")
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    rank, state, copied = (pipeline if arguments.kind == "trainer" else own_loop)(arguments)
    arguments.out.mkdir(parents=True, exist_ok=True)
    save_file(
        {name: one.detach().cpu().clone() for name, one in state.items()}, arguments.out / f"rank-{rank}.safetensors"
    )
    (arguments.out / f"rank-{rank}.json").write_text(json.dumps(copied))


if __name__ == "__main__":
    main()
