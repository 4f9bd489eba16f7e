"""One rank of a job of real_size.py: the same training under each of the systems that it compares.

Every step trains on the same batch, so all systems see the same samples however they divide them. Only the Holdfast
systems import Holdfast's runtime, and only the pretrained model imports transformers.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
from collections.abc import Callable, Iterable
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from holdfast.benchmarks.harness.lockstep import Gate

WIDTH = 2048
FOREVER = 1_000_000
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


def loop(step: Step, numbers: Iterable[int] | None = None) -> None:
    """Run a step whenever the benchmark allows one. `numbers` gives the count of completed steps before each."""
    gate, loss = Gate(), None
    for done in numbers or itertools.count():
        if not gate.wait(done, loss):
            break
        loss = step()


def trainer(work: Workload, options: argparse.Namespace) -> None:
    import holdfast

    grouping = {"accumulate": options.accumulate} if options.accumulate else {}
    layout = {"stages": options.stages, "replicas": 2 // options.stages, "microbatches": options.microbatches}
    made = holdfast.Trainer(
        **work.trainer_arguments(options.stages),
        optimizer=adamw,
        microbatch_size=1,
        shuffle=False,
        **layout,
        **grouping,
    )
    gate, loss = Gate(), None
    for step in made.steps(until=FOREVER):
        if not gate.wait(step.number - 1, loss):
            break
        loss = step.run().loss


def data_parallel_step(work: Workload, model: nn.Module, optimizer: torch.optim.Optimizer) -> Step:
    """Accumulates this rank's microbatches. DDP reduces the gradients only in the last backward pass."""
    own = work.samples[dist.get_rank() :: dist.get_world_size()]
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


def replicated(model: nn.Module) -> tuple[nn.Module, torch.optim.Optimizer]:
    wrapper = DistributedDataParallel(model, gradient_as_bucket_view=True)
    return wrapper, adamw(wrapper.parameters())


def ddp(work: Workload, options: argparse.Namespace) -> None:
    loop(data_parallel_step(work, *replicated(work.model())))


def protect(work: Workload, options: argparse.Namespace) -> None:
    import holdfast

    model, optimizer = replicated(holdfast.build(work.model))
    run = holdfast.protect(model, optimizer)
    loop(data_parallel_step(work, model, optimizer), run.steps(until=FOREVER))


def async_dcp(work: Workload, options: argparse.Namespace) -> None:
    """DDP with a checkpoint after every step. As DCP recommends, only one is in flight at a time."""
    import torch.distributed.checkpoint as dcp
    from torch.distributed.checkpoint.state_dict import get_state_dict

    model, optimizer = replicated(work.model())
    train, group = data_parallel_step(work, model, optimizer), dist.new_group(backend="gloo")
    folders, saving = itertools.cycle(("checkpoint-a", "checkpoint-b")), []

    def step() -> float | None:
        loss = train()
        if saving:
            saving.pop().result()
        state = dict(zip(("model", "optimizer"), get_state_dict(model, optimizer), strict=True))
        saving.append(dcp.async_save(state, checkpoint_id=next(folders), process_group=group))
        return loss

    loop(step)
    for future in saving:
        future.result()


def fsdp2(work: Workload, options: argparse.Namespace) -> None:
    from torch.distributed.fsdp import fully_shard

    model, mesh = work.model(), dist.init_device_mesh("cpu", (dist.get_world_size(),))
    for module in (*model.model.layers, model):
        fully_shard(module, mesh=mesh)
    loop(data_parallel_step(work, model, adamw(model.parameters())))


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


SYSTEMS = {system.__name__: system for system in (trainer, protect, ddp, async_dcp, fsdp2, pipelining)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("system", choices=SYSTEMS)
    parser.add_argument("--layers", type=int, help="train the synthetic model with this many layers")
    parser.add_argument("--model", help="train this pretrained model")
    parser.add_argument("--tokens", type=int, default=64)
    parser.add_argument("--microbatches", type=int, default=2, help="in a step, over all ranks")
    parser.add_argument("--stages", type=int, choices=(1, 2), default=1)
    parser.add_argument("--accumulate", type=int)
    options = parser.parse_args()
    if options.system != "trainer":
        dist.init_process_group("gloo")
    SYSTEMS[options.system](Pretrained(options) if options.model else Synthetic(options), options)
    if dist.is_initialized():
        dist.destroy_process_group()


if __name__ == "__main__":
    main()
