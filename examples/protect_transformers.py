"""Training with transformers.Trainer that resumes after a failure. Only the lines with `holdfast` are new.

pip install transformers accelerate
holdfast run --nproc-per-node 2 examples/protect_transformers.py
"""

import torch
from transformers import GPT2Config, GPT2LMHeadModel, Trainer, TrainingArguments

import holdfast.transformers


def texts(count: int) -> list[dict[str, torch.Tensor]]:
    """Token ids that count up."""
    firsts = torch.randint(0, 100, (count, 1), generator=torch.Generator().manual_seed(7))
    ids = (firsts + torch.arange(16)) % 100
    return [{"input_ids": row, "labels": row} for row in ids]


def main() -> None:
    torch.manual_seed(42)
    arguments = TrainingArguments(
        output_dir="trainer_output",
        per_device_train_batch_size=4,
        gradient_accumulation_steps=2,
        num_train_epochs=3,
        learning_rate=1e-3,
        eval_strategy="steps",
        eval_steps=15,
        logging_steps=1,
        save_strategy="no",
        report_to="none",
        use_cpu=not torch.cuda.is_available(),
    )
    sizes = {"vocab_size": 100, "n_positions": 16, "n_embd": 32, "n_layer": 2, "n_head": 2}
    model = GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=None, eos_token_id=None))
    trainer = Trainer(model=model, args=arguments, train_dataset=texts(100), eval_dataset=texts(8))
    holdfast.transformers.train(trainer)  # instead of trainer.train()


if __name__ == "__main__":
    main()
