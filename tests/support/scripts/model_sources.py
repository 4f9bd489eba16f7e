"""Trains each source of the weights matrix twice, for different numbers of steps, so that it has two checkpoints.

The argument selects one list of TRAININGS. Its training number N leaves its last checkpoint in its folder of the run,
and writes its weights and its validation loss to `LIST-N.pt`. The tests import this file for the models.
"""

import sys
from functools import partial
from pathlib import Path

import peft
import torch
import transformers

import holdfast

from support.waiting import wait_for

TOKENS = torch.randint(3, 32, (8, 6), generator=torch.Generator().manual_seed(0))
ROWS = [{"input_ids": row, "labels": row} for row in TOKENS]
STOP_TOKENS = [2, 5]
SIZES = {"vocab_size": 32, "hidden_size": 8, "num_hidden_layers": 2, "num_attention_heads": 2}


def save_bases(root):
    """Both have a tied head. OPT declares its final norm before the blocks that precede it."""
    torch.manual_seed(0)
    llama = transformers.LlamaConfig(**SIZES, intermediate_size=12, tie_word_embeddings=True)
    opt = transformers.OPTConfig(**SIZES, ffn_dim=12, word_embed_proj_dim=8, max_position_embeddings=8)
    for name, config in (("llama", llama), ("opt", opt)):
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(root / name)


def base_of(root, source):
    model = transformers.AutoModelForCausalLM.from_pretrained(root / ("opt" if source == "full" else "llama"))
    if source == "resized":
        model.resize_token_embeddings(36, mean_resizing=False)
    return model


def model_of(root, source):
    model = base_of(root, source)
    model.generation_config.eos_token_id = STOP_TOKENS
    lora = {"r": 2, "target_modules": ["q_proj", "up_proj"]}
    if source == "injected":
        model.add_adapter(peft.LoraConfig(**lora))
    elif source in ("resized", "merged"):
        model = peft.get_peft_model(model, peft.LoraConfig(**lora))
    elif source == "norms":
        config = peft.LoraConfig(**lora, use_dora=True, modules_to_save=["input_layernorm"])
        model = peft.get_peft_model(model, config, adapter_name="mlp_style")
        model.get_base_model().model.norm.weight.requires_grad_(True)
    return model.train()


def with_trainer(model, steps, **options):
    data = {"data": ROWS, "validation": ROWS[:2], "validate_every": 1, "microbatch_size": 2, "microbatches": 1}
    trainer = holdfast.Trainer(model=model, optimizer=lambda p: torch.optim.AdamW(p, lr=0.05), **data, **options)
    losses = [step.run().validation_loss for step in trainer.steps(until=steps)]
    return trainer.state_dict(), losses[-1]


@torch.no_grad()
def merge_into_base(model):
    """Start one adapter again, as ReLoRA does, and change a single frozen element behind autograd's back."""
    layer = model.get_base_model().model.layers[0].self_attn.q_proj
    layer.base_layer.weight += layer.get_delta_weight("default")
    layer.reset_lora_parameters("default", True)
    model.get_base_model().model.norm.weight.data[5] = 3


def with_masters(model, steps):
    return with_trainer(model, steps, dtype=torch.bfloat16, master_weights=True)


def with_protect(model, steps, *, merges=False):
    """The optimizer also holds the frozen parameters. Only odd steps are validated."""
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.05)
    run = holdfast.protect(model, optimizer)
    for step in run.steps(until=steps):
        model(input_ids=TOKENS, labels=TOKENS).loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if merges and step == 1:
            merge_into_base(model)
        if step % 2 == 0:
            loss = model(input_ids=TOKENS[:2], labels=TOKENS[:2]).loss.detach()
            run.commit(metrics={"val_loss": loss})
    return model.state_dict(), float(loss)


def with_transformers(model, steps):
    from holdfast.transformers import train

    every = {"save_steps": steps, "eval_steps": 1, "eval_strategy": "steps", "per_device_train_batch_size": 2}
    quiet = {"use_cpu": True, "report_to": [], "disable_tqdm": True}
    arguments = transformers.TrainingArguments("folders", max_steps=steps, learning_rate=0.05, **every, **quiet)
    trainer = transformers.Trainer(model, arguments, train_dataset=ROWS, eval_dataset=ROWS[:2])
    train(trainer)
    return model.state_dict(), [one["eval_loss"] for one in trainer.state.log_history if "eval_loss" in one][-1]


def with_lightning(model, steps):
    """A training of four steps is last validated at the third."""
    import lightning

    from holdfast.lightning import fit

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(input_ids=batch, labels=batch).loss

        def validation_step(self, batch):
            self.log("val_loss", self.training_step(batch))

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=0.05)

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    epochs = {"max_epochs": steps, "check_val_every_n_epoch": min(steps, 3)}
    trainer = lightning.Trainer(**epochs, accelerator="cpu", enable_checkpointing=False, **quiet)
    loader, module = torch.utils.data.DataLoader(TOKENS, batch_size=8), Module()
    module.model = model
    fit(trainer, module, loader, torch.utils.data.DataLoader(TOKENS[:2], batch_size=2))
    return module.state_dict(), float(trainer.callback_metrics["val_loss"])


LOOPS = {
    "full": with_trainer,
    "resized": with_trainer,
    "masters": with_masters,
    "norms": with_protect,
    "injected": with_protect,
    "merged": partial(with_protect, merges=True),
    "transformers": with_transformers,
    "lightning": with_lightning,
}
TRAININGS = {
    "trainers": [(source, steps) for source in ("full", "resized", "masters") for steps in (1, 3)],
    "protected": [
        *((source, steps) for source in ("norms", "transformers") for steps in (1, 3)),
        *((source, steps) for source in ("injected", "lightning") for steps in (1, 3, 4)),
        ("merged", 3),
    ],
}


def checkpoint_of(root, job, number):
    return root / job / (f"trainer-{number}" if number > 1 else "") / f"step-{TRAININGS[job][number - 1][1]:08d}"


if __name__ == "__main__":
    job = sys.argv[1]
    for number, (source, steps) in enumerate(TRAININGS[job], 1):
        torch.manual_seed(1)
        torch.save(LOOPS[source](model_of(Path.cwd(), source), steps), f"{job}-{number}.pt")
        if number > 1:  # The saver handles one training at a time, and these are shorter than its start.
            wait_for(checkpoint_of(Path.cwd(), job, number - 1).exists, 120.0, "the previous checkpoint")
