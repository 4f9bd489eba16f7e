"""Fine-tunes a causal language model with transformers' Trainer. The script knows nothing about Holdfast.

It resumes from the newest checkpoint in DIR, if there is one. Each completed step appends a line with its monotonic
time to DIR/steps-RANK.jsonl.
"""

from __future__ import annotations

import argparse
import json
import os
import time
from pathlib import Path
from typing import Any

from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainerCallback, TrainingArguments, set_seed
from transformers.trainer_utils import get_last_checkpoint

CONTEXT = 64


class StepLog(TrainerCallback):
    """Writes the time of each step."""

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        with Path(args.output_dir, f"steps-{args.process_index}.jsonl").open("a") as log:
            log.write(json.dumps({"step": state.global_step - 1, "ns": time.monotonic_ns(), "pid": os.getpid()}) + "\n")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--dir", required=True)
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=1000)
    parser.add_argument("--every", type=int, default=0, help="steps between checkpoints; 0 writes none")
    arguments = parser.parse_args()
    set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(arguments.model)
    tokens = tokenizer(Path(argparse.__file__).read_text(), return_tensors="pt", verbose=False).input_ids[0]
    examples = [{"input_ids": chunk, "labels": chunk} for chunk in tokens.split(CONTEXT)[:-1]]
    settings = TrainingArguments(
        output_dir=arguments.dir,
        max_steps=arguments.steps,
        per_device_train_batch_size=1,
        save_strategy="steps" if arguments.every else "no",
        save_steps=arguments.every,
        use_cpu=True,
        ddp_backend="gloo",
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to=[],
    )
    model = AutoModelForCausalLM.from_pretrained(arguments.model)
    trainer = Trainer(model=model, args=settings, train_dataset=examples, callbacks=[StepLog()])
    trainer.train(resume_from_checkpoint=get_last_checkpoint(arguments.dir))


if __name__ == "__main__":
    main()
