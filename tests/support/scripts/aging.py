"""A tiny job with a shuffled stream and a log entry in every step, for tests/long/age.py.

    aging.py transformers|trainer STEPS ENTRIES FOLDER

Each rank writes its weights and log to FOLDER. A rank waits at step N while FOLDER has a file `pause-N`.
The middle third of the steps log about ENTRIES further entries.
"""

import json
import os
import random
import sys
import time
from pathlib import Path

import datasets
import torch
from torch import nn

import holdfast

API = sys.argv[1]
STEPS = int(sys.argv[2])
ENTRIES = int(sys.argv[3])
FOLDER = Path(sys.argv[4])
RANKS = 3
SHARD_SAMPLES = 200
"""A resume reads the open shards again. As in a real dataset, a longer job has more of them, not longer ones."""


def samples(shards):
    for shard in shards:
        for index in range(shard * SHARD_SAMPLES, (shard + 1) * SHARD_SAMPLES):
            yield {"index": index}


def features(sample):
    index = sample["index"]
    return {"inputs": torch.tensor([index % 7 / 7, index % 11 / 11]), "labels": torch.tensor([index % 5 / 5])}


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        # With a second parameter, DDP would reorder its bucket under torchrun, and three ranks would round differently.
        self.blocks = nn.Sequential(nn.Linear(2, 1, bias=False), nn.Tanh())

    def forward(self, inputs, labels):
        return {"loss": nn.functional.mse_loss(self.blocks(inputs), labels)}


def after_step(rank, step):
    if step % 10:
        return
    with (FOLDER / f"progress-{rank}").open("a") as file:
        print(step, time.monotonic(), os.getpid(), file=file)
    while (FOLDER / f"pause-{step}").exists():
        time.sleep(0.01)


def further_entries(step, log):
    count = 3 * ENTRIES // STEPS if 3 * step // STEPS == 1 else 0
    measured = [name for name, value in log[-1].items() if isinstance(value, float)] if count else []
    draw = random.Random(step).random
    return [{**log[-1], "step": 0, **{name: draw() for name in measured}} for _ in range(count)]


def finish(rank, weights, log):
    assert [entry["step"] for entry in log if entry["step"]] == list(range(1, STEPS + 1))
    for name, values in {"weights": [weight.tolist() for weight in weights], "log": log}.items():
        if values:  # A Trainer gives its weights only to rank 0.
            (FOLDER / f"result-{rank}-{name}").write_text(json.dumps(values))
    (FOLDER / "entry-bytes").write_text(str(8 + sum(map(sys.getsizeof, [log[-1], *log[-1].values()]))))


def with_transformers(model, stream):
    import transformers

    class Progress(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            after_step(args.process_index, state.global_step)
            state.log_history += further_entries(state.global_step, state.log_history)

    settings = transformers.TrainingArguments(
        "run",
        max_steps=STEPS,
        per_device_train_batch_size=1,
        learning_rate=1e-3,
        max_grad_norm=0,
        logging_steps=1,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
        remove_unused_columns=False,
        accelerator_config={"dispatch_batches": False},
    )
    trainer = transformers.Trainer(model, settings, train_dataset=stream, callbacks=[Progress()])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()
    finish(settings.process_index, model.parameters(), trainer.state.log_history[:-1])  # The last entry has timings.


def with_trainer(model, stream):
    trainer = holdfast.Trainer(
        model=model,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, lr=1e-3),
        data=stream,
        microbatch_size=1,
        microbatches=RANKS,
        stages=1,
    )
    log = trainer.memory.setdefault("log", [])
    for step in trainer.steps(until=STEPS):
        result = step.run()
        log.append({"step": result.step, "loss": result.loss})
        log += further_entries(result.step, log)
        after_step(trainer.rank, result.step)
    finish(trainer.rank, (trainer.state_dict() or {}).values(), log)


torch.manual_seed(0)
shards = list(range(2 * RANKS * (1 + STEPS // SHARD_SAMPLES)))
source = datasets.IterableDataset.from_generator(samples, gen_kwargs={"shards": shards})
train = with_transformers if API == "transformers" else with_trainer
train(Model(), source.shuffle(seed=0, buffer_size=64).map(features, remove_columns="index"))
