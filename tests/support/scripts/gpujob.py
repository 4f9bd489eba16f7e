"""A small job on the accelerator: a Trainer with ties, clipping and dropout, or a protect() loop with DDP or FSDP2.

Each rank writes its final state, its contexts, and the mock's counters at each step.
"""

import argparse
import ctypes
import json
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn

import holdfast
from holdfast.launcher.agent.gpus import nvml_name
from holdfast.runtime.base.device.backend import cuda_contexts

from support.cuda_mock import controls
from support.shared_gpus import share_gpus_if_needed

torch.multiprocessing.set_start_method("fork", force=True)  # Loader workers use this script's objects.

WORDS = 32
SHARES_GPUS = share_gpus_if_needed()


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


def counters():
    if not controls.IS_MOCKED:
        return {}
    return {
        "copied": controls.bytes_to_host() + controls.bytes_from_host(),
        "synchronizations": controls.host_synchronizations(this_thread=True),
        "with_gil": controls.launches_with_gil(),
    }


def spin_with_the_gil():
    """As compiled code does when the launch queue is full."""
    libc = ctypes.PyDLL(None)
    lock = ctypes.byref(ctypes.c_int())
    libc.pthread_spin_init(lock, 0)
    libc.pthread_spin_lock(lock)
    libc.pthread_spin_lock(lock)


def fail(kind, gpu):
    if kind == "link":
        controls.fail_next_collective("drop")
    elif kind == "late_kill":  # By then the other GPUs wait in a collective.
        torch.cuda.synchronize()
        time.sleep(2)
        os.kill(os.getpid(), 9)
    elif kind == "slow_c_call":
        ctypes.PyDLL(None).sleep(14)
    else:
        controls.hang()
    if kind in ("hung", "reset"):
        controls.damage(gpu, kind)
    if kind == "spin":
        spin_with_the_gil()


def own_gpu():
    """The number by which a fault names this rank's GPU. Ranks that share GPUs go by their own numbers."""
    if SHARES_GPUS:
        return int(os.environ["RANK"])
    assert os.environ["LOCAL_RANK"] == os.environ["RANK"], "a spare GPU takes the number of the one it replaces"
    return int(nvml_name(torch.cuda.current_device(), os.environ))


def before_step(arguments, step):
    """Inject the faults, and keep the job from finishing before the test has killed a host."""
    for fault in arguments.fail:
        kind, gpu, due = fault.split(":")
        marker = arguments.out.parent / fault
        if (int(gpu), int(due)) == (own_gpu(), step) and (kind == "flaky" or not marker.exists()):
            marker.touch()
            fail(kind, int(gpu))
    if arguments.slow_until is not None and not arguments.slow_until.exists():
        time.sleep(0.3)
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
    counted = []
    for step in trainer.steps(until=arguments.steps):
        before_step(arguments, step.number)
        step.run()
        counted.append(counters())
    return trainer.rank, trainer.final_state(), counted


def own_loop(arguments):
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
    torch.use_deterministic_algorithms(True)
    dist.init_process_group(arguments.backend)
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
    data = torch.utils.data.Subset(samples(), list(range(rank, 64, 2)) * 4)
    loader = torch.utils.data.DataLoader(data, 2, num_workers=arguments.workers, pin_memory=True)
    if arguments.plain:
        batches = zip(range(arguments.steps), loader, strict=False)
        at = lambda point, step: None  # noqa: E731
    else:
        run = holdfast.protect(model, optimizer)
        batches = run.batches(loader, until=arguments.steps)
        at = run._implementation._session.injector.at
    counted = []
    for step, batch in batches:
        counted.append(counters())
        before_step(arguments, step)
        inputs, target = (part.to(device, non_blocking=True) for part in batch)
        at("forward", step)
        value = loss(model(inputs), target)
        at("backward", step)
        value.backward()
        at("exchange", step)  # the host is ahead of the device, whose collectives are still running
        optimizer.step()
        at("optimizer", step)  # the update is queued, or running
        optimizer.zero_grad()
    state = {f"{rank}.{name}": getattr(one, "_local_tensor", one) for name, one in net.named_parameters()}
    return rank, state, counted


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("kind", choices=("trainer", "ddp", "fsdp"))
    parser.add_argument("--steps", type=int, default=30)
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--stages", type=int)
    parser.add_argument("--device")
    parser.add_argument("--fail", nargs="+", default=[], metavar="KIND:GPU:STEP", help='once, unless KIND is "flaky"')
    parser.add_argument("--backend", default="nccl")
    parser.add_argument("--workers", type=int, default=0)
    parser.add_argument("--plain", action="store_true", help="without Holdfast")
    parser.add_argument("--slow-until", type=Path, metavar="FILE")
    parser.add_argument("--out", type=Path, required=True)
    arguments = parser.parse_args()
    rank, state, counted = (pipeline if arguments.kind == "trainer" else own_loop)(arguments)
    arguments.out.mkdir(parents=True, exist_ok=True)
    save_file(
        {name: one.detach().cpu().clone() for name, one in state.items()}, arguments.out / f"rank-{rank}.safetensors"
    )
    observed = {"steps": counted, "contexts": cuda_contexts()}
    if controls.IS_MOCKED:
        observed["communicators"] = controls.communicators_created()
    (arguments.out / f"rank-{rank}.json").write_text(json.dumps(observed))
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
