"""Fine-tunes a Hugging Face language model on a text file. Needs `pip install transformers`.

python examples/finetune_plain.py TEXT                                  the plain loop, in one process
holdfast run --nproc-per-node 4 examples/finetune.py TEXT --stages 2    the same with Holdfast: 2 stages x 2 replicas
"""

import argparse
import os
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, AutoTokenizer

from holdfast import Trainer

parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
parser.add_argument("text", type=Path, help="UTF-8 text to train on")
parser.add_argument("--model", default="HuggingFaceTB/SmolLM2-135M-Instruct", help="name on the hub, or a folder")
parser.add_argument("--out", default="finetuned", help="folder for the result")
parser.add_argument("--steps", type=int, default=20, help="optimizer steps, with 8 samples each")
parser.add_argument("--context", type=int, default=64, help="tokens in a sample")
parser.add_argument("--stages", type=int, help="pipeline stages of finetune.py; default: one for each rank")
args = parser.parse_args()

tokenizer = AutoTokenizer.from_pretrained(args.model)
model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32).train()
adamw = partial(torch.optim.AdamW, lr=2e-5)

tokens = torch.tensor(tokenizer(args.text.read_text("utf-8-sig"), verbose=False)["input_ids"])
if len(tokens) < args.context:
    parser.error(f"{args.text} has {len(tokens)} tokens, fewer than one sample of --context {args.context}")
samples: Any = [{"input_ids": row, "labels": row} for row in tokens.unfold(0, args.context, args.context)]
loader = DataLoader(samples, batch_size=8, sampler=[index % len(samples) for index in range(8 * args.steps)])
first = os.environ.get("RANK", "0") == "0"


def report(step: int, loss: float) -> None:
    """Print once for all ranks."""
    if first:
        print(f"step {step} loss {loss:.7f}", flush=True)


trainer = Trainer(model=model, optimizer=adamw, data=loader, microbatch_size=2, batch_size=8, stages=args.stages)
for step in trainer.steps(until=args.steps):
    report(step.number, step.run().loss)
trainer.save_pretrained(args.out)
if first:
    tokenizer.save_pretrained(args.out)
