"""Fine-tunes a causal language model with transformers' Trainer and FSDP2. The script knows nothing about Holdfast.

It resumes from the newest checkpoint in DIR, if there is one, and waits between steps while DIR/pause exists. Each
forward pass appends a line to DIR/passes-RANK.jsonl: its monotonic time, and the process's peak memory.
"""

from __future__ import annotations

import argparse
import json
import os
import re
import time
from pathlib import Path
from typing import Any

import torch
from accelerate.state import AcceleratorState
from accelerate.utils import DistributedType
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

SAVED_STEP = 2


def allow_fsdp_on_cpus() -> None:
    """Accelerate ignores its FSDP settings unless it finds an accelerator."""
    create = AcceleratorState.__init__

    def create_with_fsdp(state: Any, *given: Any, fsdp_plugin: Any = None, **named: Any) -> None:
        create(state, *given, fsdp_plugin=fsdp_plugin, **named)
        if fsdp_plugin is not None:
            vars(state).update(distributed_type=DistributedType.FSDP, fsdp_plugin=fsdp_plugin)

    AcceleratorState.__init__ = create_with_fsdp


class Progress(TrainerCallback):
    """Logs the forward passes, pauses, and saves one checkpoint."""

    def __init__(self, folder: Path, *, saves: bool) -> None:
        self._folder = folder
        self._saves = saves

    def log(self, step: int) -> None:
        peak = re.search(r"VmHWM:\s+(\d+)", Path("/proc/self/status").read_text())
        assert peak is not None
        line = {"step": step, "ns": time.monotonic_ns(), "pid": os.getpid(), "peak_bytes": int(peak[1]) << 10}
        with (self._folder / f"passes-{os.environ['RANK']}.jsonl").open("a") as log:
            log.write(json.dumps(line) + "\n")

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        while (self._folder / "pause").exists():
            time.sleep(0.02)

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_save = self._saves and state.global_step == SAVED_STEP


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--dir", type=Path, required=True)
    parser.add_argument("--model", type=Path, required=True, help="folder of the pretrained model")
    parser.add_argument("--tokens", type=int, default=128, help="in each rank's batch")
    parser.add_argument("--saves", action="store_true", help=f"write a checkpoint after step {SAVED_STEP}")
    arguments = parser.parse_args()
    if not torch.cuda.is_available():
        allow_fsdp_on_cpus()
    set_seed(0)
    settings = TrainingArguments(
        output_dir=str(arguments.dir),
        max_steps=10_000,
        per_device_train_batch_size=1,
        save_strategy="no",
        use_cpu=not torch.cuda.is_available(),
        disable_tqdm=True,
        report_to=[],
        fsdp=True,
        fsdp_config={"version": 2, "cpu_ram_efficient_loading": True, "state_dict_type": "SHARDED_STATE_DICT"},
    )
    model = AutoModelForCausalLM.from_pretrained(arguments.model, dtype=torch.float32)
    rows = torch.randint(model.config.vocab_size, (256, arguments.tokens))
    progress = Progress(arguments.dir, saves=arguments.saves)
    examples = [{"input_ids": row, "labels": row} for row in rows]
    trainer = Trainer(model=model, args=settings, train_dataset=examples, callbacks=[progress])
    model.register_forward_pre_hook(lambda *_: progress.log(trainer.state.global_step))
    trainer.train(resume_from_checkpoint=get_last_checkpoint(str(arguments.dir)))


if __name__ == "__main__":
    main()
