"""A Hugging Face Accelerate loop that resumes after a failure. Only the lines with `holdfast` or `run` are new.

pip install accelerate transformers
holdfast run --nproc-per-node 2 examples/protect_accelerate.py
"""

from typing import Any

import torch
from accelerate import Accelerator
from accelerate.utils import set_seed
from torch.utils.data import DataLoader
from transformers import BertConfig, BertForSequenceClassification, get_linear_schedule_with_warmup

import holdfast.accelerate

STEPS = 40


def sentences(count: int) -> list[dict[str, torch.Tensor]]:
    """Token ids, and whether their sum is odd."""
    ids = torch.randint(5, 100, (count, 16), generator=torch.Generator().manual_seed(7))
    return [{"input_ids": row, "labels": row.sum() % 2} for row in ids]


def main() -> None:
    accelerator = Accelerator(gradient_accumulation_steps=2, cpu=not torch.cuda.is_available())
    set_seed(42)
    config = BertConfig(
        vocab_size=100, hidden_size=32, num_hidden_layers=2, num_attention_heads=2, intermediate_size=64
    )
    model = BertForSequenceClassification(config)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
    scheduler = get_linear_schedule_with_warmup(optimizer, 4, 2 * STEPS)
    loader: Any = DataLoader(sentences(100), batch_size=4, shuffle=True)  # type: ignore[arg-type]
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)

    run = holdfast.accelerate.protect(accelerator)
    for step, batch in run.batches(loader, until=STEPS):
        with accelerator.accumulate(model):
            loss = model(**batch).loss
            accelerator.backward(loss)
            accelerator.clip_grad_norm_(model.parameters(), 1.0)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        if accelerator.sync_gradients:  # the last batch of the step
            accelerator.print(f"step {step:3}  loss {loss.item():.4f}")


if __name__ == "__main__":
    main()
