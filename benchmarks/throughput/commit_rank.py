"""The training scripts of commit.py: `commit PARAMETERS` and `step WIDTH`."""

from __future__ import annotations

import sys
import time
from typing import Any

import torch

import holdfast
from holdfast.benchmarks.harness.lockstep import Gate


def commit(parameters: int) -> None:
    torch.distributed.init_process_group("gloo")
    layers = [torch.nn.Linear(16, 16) for _ in range(parameters // 2)]
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters(), foreach=True)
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


def step(width: int) -> None:
    import transformers

    gate = Gate()

    class Turns(transformers.TrainerCallback):
        def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            control.should_training_stop = not gate.wait(state.global_step, None)

    torch.manual_seed(0)
    sizes = {"hidden_size": width, "intermediate_size": 2 * width, "num_hidden_layers": 4, "num_attention_heads": 4}
    model = transformers.LlamaForCausalLM(transformers.LlamaConfig(vocab_size=512, **sizes))
    data = [{"input_ids": tokens, "labels": tokens} for tokens in torch.randint(512, (8192, 64))]
    quiet = {"save_strategy": "no", "report_to": "none", "disable_tqdm": True, "use_cpu": True}
    arguments = transformers.TrainingArguments("out", max_steps=10**5, per_device_train_batch_size=4, **quiet)
    transformers.Trainer(model, arguments, train_dataset=data, callbacks=[Turns()]).train()


if __name__ == "__main__":
    {"commit": commit, "step": step}[sys.argv[1]](int(sys.argv[2]))
