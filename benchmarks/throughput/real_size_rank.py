"""One rank of the rows real_size, overhead, commit and lost_time: the same training under each system.

Every step trains on the same batch, so all systems see the same samples however they divide them. Only the Holdfast
systems import Holdfast's runtime, and only the pretrained model imports transformers.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from holdfast.benchmarks.harness.lockstep import Gate

WIDTH = 2048
FOREVER = 1_000_000
STAND_INS = {"tiny": 32, "demo": 160, "small": 288, "wide": 1024, "400M": 1024}
"""Hidden sizes of randomly initialized Llama models that can replace the pretrained one."""
TRANSPORT_THREADS = ("gloo", "holdfast-send", "holdfast-receive")
Step = Callable[[], float | None]
"""Runs one training step and returns this rank's loss, if it has one."""


def adamw(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=1e-5, fused=True)


class Synthetic:
    """A stack of linear layers with microbatches of one row, so the size of the state determines the step time."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._layers = options.layers
        self.samples = list(torch.randn(options.microbatches, 2, WIDTH, generator=torch.Generator().manual_seed(1)))

    @staticmethod
    def layer() -> nn.Module:
        return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh())

    def model(self) -> nn.Module:
        return nn.Sequential(*(self.layer() for _ in range(self._layers)))

    def loss(self, model: nn.Module, sample: torch.Tensor) -> torch.Tensor:
        return nn.functional.mse_loss(model(sample[:1]), sample[1:])

    def trainer_arguments(self, stages: int) -> dict[str, Any]:
        data = [tuple(sample) for sample in self.samples]
        return {"layers": [self.layer] * self._layers, "loss": nn.functional.mse_loss, "data": data}


class Pretrained:
    """A causal language model of the Llama family in float32, with microbatches of one sequence of random tokens."""

    def __init__(self, options: argparse.Namespace) -> None:
        import transformers

        if width := STAND_INS.get(options.model):
            torch.manual_seed(0)
            sizes = {"hidden_size": width, "intermediate_size": 4 * width, "vocab_size": 256}
            is_deep = options.model == "400M"
            small = transformers.LlamaConfig(**sizes, num_hidden_layers=24 if is_deep else 4, num_attention_heads=4)
            with torch.device("meta" if is_deep else "cpu"):  # No rank should build all of that one.
                self._model = transformers.LlamaForCausalLM(small)
        else:
            self._model = transformers.AutoModelForCausalLM.from_pretrained(options.model, dtype=torch.float32).train()
        config = self._model.config
        config.use_cache = False
        shape, generator = (options.microbatches, options.tokens), torch.Generator().manual_seed(1)
        self.samples = list(torch.randint(config.vocab_size, shape, generator=generator))
        # The output head computes as much as several blocks, so the first of two stages gets more than half of them.
        block = sum(one.numel() for one in self._model.model.layers[0].parameters())
        self.blocks = config.num_hidden_layers
        self.first_blocks = min(self.blocks - 1, round((self.blocks + self._model.lm_head.weight.numel() / block) / 2))

    def model(self) -> nn.Module:
        return self._model

    def loss(self, model: nn.Module, sample: torch.Tensor) -> torch.Tensor:
        return model(input_ids=sample[None], labels=sample[None]).loss

    def trainer_arguments(self, stages: int) -> dict[str, Any]:
        split = {"split": [1 + self.first_blocks, self.blocks - self.first_blocks + 1]} if stages == 2 else {}
        model, self._model = self._model, None  # The Trainer may free the layers that this rank does not train.
        return {"model": model, "data": [{"input_ids": one, "labels": one} for one in self.samples], **split}


Workload = Synthetic | Pretrained


class TrainingClock:
    """Measures the CPU time of the training computation: the main thread while started, and the transport's threads."""

    def __init__(self) -> None:
        self._main_s = 0.0

    def start(self, *_: object) -> None:
        self._main_s -= time.thread_time()

    def stop(self, *_: object) -> None:
        self._main_s += time.thread_time()

    def total_s(self) -> float:
        """Call it while the clock is stopped. Its own time counts, so that no system is charged for it."""
        self.start()
        total, names = 0.0, {thread.native_id: thread.name for thread in threading.enumerate()}
        for task in Path("/proc/self/task").iterdir():
            with contextlib.suppress(OSError):  # The thread has ended.
                name = names.get(int(task.name)) or (task / "comm").read_text()
                if any(part in name for part in TRANSPORT_THREADS):
                    total += time.clock_gettime(~int(task.name) << 3 | 6)
        self.stop()
        return total + self._main_s


class Saver:
    """How a system saves its state when the benchmark asks. This base class saves nothing."""

    requested: Sequence[int] = ()
    """The steps to save."""

    def save(self, step: int) -> None:
        """Begin to save the state after a requested step."""

    def report(self, step: int) -> dict[str, object]:
        """Return the fields for the report of `step`. `saving` means that a save overlaps the next step."""
        return {"saving": False}


class SnapshotSaver(Saver):
    """Observes Holdfast's snapshots, and adds the requested steps to its schedule. Both need private names."""

    def __init__(self, snapshots: Any, entries: Callable[[], list[Any]] = list) -> None:
        from holdfast.runtime.base.snapshot import mutation_check, schedule

        self._snapshots, self._entries = snapshots, entries
        self._rate: float | None = None
        self._fallback = 1.0
        fallback_fraction = schedule.fallback_fraction
        is_due, best_interval = snapshots.schedule.is_due, schedule.best_interval

        def noting_rate(step_s: float, snapshot_s: float, rate: float) -> int:
            self._rate = rate
            return best_interval(step_s, snapshot_s, rate)

        def as_requested(step: int, *more: Any, **named: Any) -> bool:
            return step in self.requested or (-step not in self.requested and is_due(step, *more, **named))

        def noting_fallback(**known: Any) -> float:
            self._fallback = fallback_fraction(**known)
            return self._fallback

        schedule.best_interval = noting_rate
        schedule.fallback_fraction = noting_fallback
        snapshots.schedule.is_due = as_requested
        # protect() checksums all weights in a job's first steps, which would be most of a benchmark's steps.
        mutation_check.FIRST_STEPS = 1

    def report(self, step: int) -> dict[str, object]:
        """`rate` is that of the failures which the job expects to return to a periodic snapshot, per second."""
        snapshots = self._snapshots
        if not snapshots.enabled:
            stored = [entry for entry in self._entries() if not entry.shared] if step == 1 else []
            return {**super().report(step), "state_bytes": sum(entry.tensor.nbytes for entry in stored)}
        held, parity = max(snapshots.arenas.steps()), snapshots.redundancy
        lags = bool(parity.placement) and parity.protected()[1] < held
        saving = snapshots.submitted == step or not snapshots.settled or lags
        schedule = {"every": snapshots.schedule.every, "rate": self._rate, "submitted": snapshots.submitted}
        return {
            "saving": saving,
            "held": held,
            "fallback": self._fallback,
            "parity": bool(parity.placement),
            **schedule,
        }


class CheckpointSaver(Saver):
    """dcp.async_save. As DCP recommends, only one checkpoint is in flight at a time."""

    def __init__(self, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        from holdfast.benchmarks.baselines.dcp import Checkpoints

        self._group = dist.new_group(backend="gloo")
        self._writing: Future[object] | None = None
        self.checkpoints = Checkpoints(model, optimizer)

    def save(self, step: int) -> None:
        self.finish()
        self._writing = self.checkpoints.async_save(step, self._group)

    def finish(self) -> None:
        if self._writing is not None:
            self._writing.result()

    def report(self, step: int) -> dict[str, object]:
        return {"saving": self._writing is not None and not self._writing.done()}


def loop(
    step: Step,
    numbers: Iterable[int] | None = None,
    saver: Saver | None = None,
    clock: TrainingClock | None = None,
    rank: int | None = None,
) -> None:
    """Run a step whenever the benchmark allows one. `numbers` gives the count of completed steps before each."""
    gate, saver, clock, loss = Gate(rank), saver or Saver(), clock or TrainingClock(), None
    began_s = clock.total_s()
    for index, done in enumerate(numbers or itertools.count()):
        before_s, began_s = began_s, clock.total_s()
        clock.start()  # The benchmark's own work is no cost of the system.
        if not gate.wait(done, loss, training_s=began_s - before_s, **saver.report(done)):
            break
        clock.stop()
        saver.requested = gate.saves
        if index and done in gate.saves:  # A resumed process has just loaded its first step.
            saver.save(done)
        clock.start()
        loss = step()
        clock.stop()


def trainer(work: Workload, options: argparse.Namespace) -> None:
    import holdfast

    grouping = {"accumulate": options.accumulate} if options.accumulate else {}
    grouping |= {"zero": 3} if options.shard else {"tensor_parallel": options.slices} if options.slices else {}
    made = holdfast.Trainer(
        **work.trainer_arguments(options.stages),
        optimizer=adamw,
        microbatch_size=1,
        shuffle=False,
        stages=options.stages,
        microbatches=options.microbatches,
        **grouping,
    )
    steps = made.steps(until=FOREVER)
    current = next(steps)

    def numbers() -> Iterator[int]:
        nonlocal current
        while True:
            yield current.number - 1
            current = next(steps)

    loop(lambda: current.run().loss, numbers(), SnapshotSaver(made._worker.snapshots, made._worker.engine.entries))


def data_parallel_step(
    work: Workload, model: nn.Module, optimizer: torch.optim.Optimizer, own: Sequence[torch.Tensor] = ()
) -> Step:
    """Accumulates this rank's microbatches. DDP reduces the gradients only in the last backward pass."""
    own = own or work.samples[dist.get_rank() :: dist.get_world_size()]
    no_sync = getattr(model, "no_sync", contextlib.nullcontext)

    def step() -> float:
        total = 0.0
        for index, sample in enumerate(own, 1):
            with no_sync() if index < len(own) else contextlib.nullcontext():
                loss = work.loss(model, sample) / len(own)
                loss.backward()
            total += loss.item()
        optimizer.step()
        optimizer.zero_grad()
        return total

    return step


def distribute(model: nn.Module, *, shard: bool) -> tuple[nn.Module, torch.optim.Optimizer]:
    """Return the model under FSDP2 or DDP, and its optimizer."""
    if shard:
        from torch.distributed.fsdp import fully_shard

        mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
        for module in (*model.model.layers, model):
            fully_shard(module, mesh=mesh)
    else:
        model = DistributedDataParallel(model, gradient_as_bucket_view=True)
    return model, adamw(model.parameters())


def plain(work: Workload, options: argparse.Namespace) -> None:
    loop(data_parallel_step(work, *distribute(work.model(), shard=options.shard)))


def dtensor(work: Workload, options: argparse.Namespace) -> None:
    """torch's tensor parallelism with the model's own plan for its blocks."""
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    model, styles = work.model(), {"colwise": ColwiseParallel, "rowwise": RowwiseParallel}
    plan = {path: styles[style]() for path, style in model.tp_plan.items() if ".layers." in path}
    parallelize_module(model, dist.init_device_mesh("cpu", (options.slices,)), plan)
    # A fused optimizer cannot mix DTensors and plain tensors in one group.
    kinds = [[one for one in model.parameters() if (type(one) is nn.Parameter) is plain] for plain in (True, False)]
    loop(data_parallel_step(work, model, adamw({"params": kind} for kind in kinds), work.samples))


def protect(work: Workload, options: argparse.Namespace) -> None:
    import holdfast

    built = work.model() if options.model else holdfast.build(work.model)  # It saves nothing with from_pretrained().
    model, optimizer = distribute(built, shard=options.shard)
    clock = TrainingClock()
    # The clock is stopped during the hooks that protect() registers in between.
    optimizer.register_step_pre_hook(clock.stop)
    optimizer.register_step_post_hook(clock.stop)
    run = holdfast.protect(model, optimizer)
    optimizer.register_step_pre_hook(clock.start)
    optimizer.register_step_post_hook(clock.start)
    saver = SnapshotSaver(run._implementation._snapshots)
    loop(data_parallel_step(work, model, optimizer), run.steps(until=FOREVER), saver, clock)


def commit(_: Workload, options: argparse.Namespace) -> None:
    """Report the time of run.commit() with many small parameters."""
    import holdfast

    layers = [nn.Linear(16, 16) for _ in range(options.layers)]
    model = DistributedDataParallel(nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, foreach=True)
    run = holdfast.protect(model, optimizer)
    gate = Gate()
    commit_s = 0.0
    while gate.wait(run.step, None, commit_ms=1000 * commit_s):
        model(torch.ones(2, 16)).sum().backward()
        optimizer.step()
        optimizer.zero_grad()
        began_s = time.perf_counter()
        run.commit()
        commit_s = time.perf_counter() - began_s


def async_dcp(work: Workload, options: argparse.Namespace) -> None:
    """Resume from the newest complete checkpoint, and save when the benchmark asks."""
    model, optimizer = distribute(work.model(), shard=options.shard)
    saver = CheckpointSaver(model, optimizer)
    loop(data_parallel_step(work, model, optimizer), itertools.count(saver.checkpoints.step), saver)
    saver.finish()


def torchft(work: Workload, options: argparse.Namespace) -> None:
    """One of two replica groups of one rank each. A restarted replica gets its state from the other one."""
    from holdfast.benchmarks.baselines.torchft_replica import QUICK, Replica

    model, sample = work.model(), work.samples[options.replica]
    replica = Replica(model, adamw(model.parameters()), options.replica, QUICK)

    class Participants(Saver):
        def report(self, step: int) -> dict[str, object]:
            return {"saving": False, "ranks": replica.manager.num_participants() if step else 2}

    def step() -> float:
        with replica.step():
            loss = work.loss(model, sample)
            loss.backward()
        return loss.item()

    loop(step, iter(replica.manager.current_step, None), Participants(), rank=options.replica)


class Half(nn.Module):
    """The first or second pipeline stage of a Llama model. It takes the model apart and keeps only its own weights."""

    def __init__(self, model: Any, first_blocks: int, *, first: bool) -> None:
        super().__init__()
        self.body, self.head = model.model, None if first else model.lm_head
        self.tied = self.body.embed_tokens.weight if model.lm_head.weight is self.body.embed_tokens.weight else None
        if first:
            self.body.layers, self.body.norm, model.lm_head = self.body.layers[:first_blocks], nn.Identity(), None
        else:
            self.body.layers, self.body.embed_tokens = self.body.layers[first_blocks:], None

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        if self.head is None:
            return self.body(input_ids=inputs).last_hidden_state
        return self.head(self.body(inputs_embeds=inputs).last_hidden_state)


def pipelining(work: Workload, options: argparse.Namespace) -> None:
    """torch.distributed.pipelining with 1F1B. Both stages hold the tied embedding and sum its gradient."""
    from torch.distributed.pipelining import PipelineStage, Schedule1F1B

    model, rank, tokens, losses = work.model(), dist.get_rank(), torch.stack(work.samples), []
    half = Half(model, work.first_blocks, first=rank == 0)
    optimizer = adamw(half.parameters())
    schedule = Schedule1F1B(
        PipelineStage(half, rank, 2, torch.device("cpu")),
        len(tokens),
        loss_fn=lambda logits, labels: model.loss_function(logits, labels, model.config.vocab_size),
    )

    def step() -> float | None:
        if rank == 0:
            schedule.step(tokens)
        else:
            schedule.step(target=tokens, losses=losses, return_outputs=False)
        if half.tied is not None:
            dist.all_reduce(half.tied.grad)
        optimizer.step()
        optimizer.zero_grad()
        return torch.stack(losses).mean().item() if losses else None

    loop(step)


SYSTEMS = {run.__name__: run for run in (trainer, protect, commit, plain, async_dcp, torchft, pipelining, dtensor)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=SYSTEMS)
    parser.add_argument("--layers", type=int, help="train the synthetic model with this many layers")
    parser.add_argument("--model", help="train this pretrained model or stand-in")
    parser.add_argument("--tokens", type=int, default=64)
    parser.add_argument("--microbatches", type=int, default=2, help="in a step, over all ranks")
    parser.add_argument("--stages", type=int, default=1)
    parser.add_argument("--shard", action="store_true", help="use FSDP2 instead of DDP, or ZeRO-3")
    parser.add_argument("--slices", type=int, help="the degree of tensor parallelism")
    parser.add_argument("--replica", type=int, help="with torchft")
    parser.add_argument("--accumulate", type=int)
    options = parser.parse_args()
    if options.system not in ("trainer", "torchft"):
        dist.init_process_group("gloo")
    SYSTEMS[options.system](Pretrained(options) if options.model else Synthetic(options), options)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
