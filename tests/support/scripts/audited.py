"""A small job on a device that computes wrong products. With --plain it does not use Holdfast.

Each corruption adds a line with its process, rank, step and operator to `corruptions` in --out.
"""

import argparse
import itertools
import json
import os
import time
from contextlib import nullcontext
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors.torch import save_file
from torch import nn
from torch.utils._python_dispatch import _get_current_dispatch_mode

from support.shared_gpus import share_gpus_if_needed
from support.wrong_products import wrong_products

parser = argparse.ArgumentParser()
parser.add_argument("kind", choices=("ddp", "fsdp2", "accumulating", "commits", "transformers"))
parser.add_argument("--out", type=Path, required=True)
parser.add_argument("--steps", type=int, default=12)
parser.add_argument("--plain", action="store_true")
parser.add_argument("--until", type=Path, help="the first step waits for this file")
parser.add_argument("--once", nargs="*", default=[], help="RANK:STEP:PRODUCT:DAMAGE, each once in the job")
parser.add_argument("--flaky", help="the first device of rank 1 does this damage to one product in a hundred")
arguments = parser.parse_args()
share_gpus_if_needed()
arguments.out.mkdir(parents=True, exist_ok=True)
rank = int(os.environ["RANK"])
place = f"{Path.cwd()} {os.environ['LOCAL_RANK']}"
if rank == 1 and not (arguments.out / "flaky").exists():
    (arguments.out / "flaky").write_text(place)
is_flaky = rank == 1 and (arguments.out / "flaky").read_text() == place
device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if torch.cuda.is_available() else torch.device("cpu")
calls = itertools.count(1)
position = {}


def step_begins(step):
    while arguments.until is not None and not arguments.until.exists():
        time.sleep(0.05)
    assert step % 4 == 0 or _get_current_dispatch_mode() is None, "an unaudited step must cost nothing"
    position.update(step=step, products=0)


def choose(operator):
    position["products"] += 1
    kind = arguments.flaky if is_flaky and next(calls) % 100 == 0 else ""
    for fault in arguments.once:
        if fault.startswith(f"{rank}:{position['step']}:{position['products']}:"):
            kind = "" if (arguments.out / fault).exists() else fault.rpartition(":")[2]
            (arguments.out / fault).touch()
    if kind:
        with (arguments.out / "corruptions").open("a") as log:
            print(json.dumps([os.getpid(), rank, position["step"], operator]), file=log)
    return kind


def own_loop():
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group(dist.get_default_backend_for_device(device))
    model = nn.Sequential(nn.Linear(8, 16), nn.Dropout(0.1), nn.Linear(16, 16), nn.GELU(), nn.Linear(16, 8)).to(device)
    if arguments.kind == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
    inputs = torch.randn(arguments.steps, 2, 4, 8).to(device)
    steps = range(arguments.steps)
    if not arguments.plain:
        import holdfast

        run = holdfast.protect(model, optimizer)
        steps = range(run.step, arguments.steps) if arguments.kind == "commits" else run.steps(arguments.steps)
    for step in steps:
        step_begins(step + 1)
        updates = arguments.kind != "accumulating" or step % 3 == 2
        with nullcontext() if updates else model.no_sync():
            nn.functional.mse_loss(model(inputs[step, rank]), inputs[step, rank].flip(1)).backward()
        if updates:
            optimizer.step()
            optimizer.zero_grad()
        if arguments.kind == "commits" and not arguments.plain:
            run.commit()
    if arguments.kind == "commits" and not arguments.plain:
        run.end()
    return model


def transformers_loop():
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

    class Counting(Trainer):
        def training_step(self, *args, **kwargs):
            if position.get("step") != self.state.global_step + 1:
                step_begins(self.state.global_step + 1)
            return super().training_step(*args, **kwargs)

    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=32, attention_dropout=0.1, **sizes))
    settings = TrainingArguments(
        str(arguments.out),
        max_steps=arguments.steps,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        learning_rate=0.01,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
    )
    data = [{"input_ids": row, "labels": row} for row in torch.randint(32, (56, 8))]
    Counting(model, settings, train_dataset=data).train()
    return model


torch.manual_seed(0)
with wrong_products(choose, device.type.upper()) if arguments.once or arguments.flaky else nullcontext():
    trained = transformers_loop() if arguments.kind == "transformers" else own_loop()
assert _get_current_dispatch_mode() is None
state = {name: one.full_tensor() if arguments.kind == "fsdp2" else one for name, one in trained.state_dict().items()}
save_file({name: one.cpu() for name, one in state.items()}, arguments.out / f"{rank}.safetensors")
dist.destroy_process_group()
