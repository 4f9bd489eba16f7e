"""transformers' and Lightning's trainers with FSDP1 or FSDP2, on GPUs. The script knows nothing about Holdfast.

    sharded_frameworks.py transformers|lightning 1|2 FOLDER [USE]

FOLDER/../pretrained is a bfloat16 Llama. USE names a further use of its initial weights, on which the loss depends.
Each rank writes its final weights to FOLDER, and a line to FOLDER/broadcasts whenever Accelerate broadcasts weights.
"""

import copy
import hashlib
import os
import sys
import time
from pathlib import Path

import torch
from torch import nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
from torch.distributed.tensor import DTensor

from support.shared_gpus import share_gpus_if_needed

FRAMEWORK, VERSION, FOLDER, USE = sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]), "".join(sys.argv[4:])
STEPS = 12
SHARES_GPUS = share_gpus_if_needed()
ROWS = torch.randint(64, (48, 8), generator=torch.Generator().manual_seed(0))


def local(tensor):
    return (tensor.to_local() if isinstance(tensor, DTensor) else tensor).detach()


def wait_for_standbys(step):
    events = FOLDER / "events.jsonl"
    has_standbys = '"warm_standbys": true' in os.environ.get("HOLDFAST_OPTIONS", "")
    while step == 6 and has_standbys and '"warm_standbys"' not in events.read_text():
        time.sleep(0.05)


def count_broadcasts():
    from accelerate.utils import fsdp_utils

    load = fsdp_utils.fsdp2_load_full_state_dict

    def counted(accelerator, *arguments, **options):
        with (FOLDER / "broadcasts").open("a") as file:
            os.write(file.fileno(), b"once\n" * accelerator.is_main_process)  # file.write() would be undone.
        return load(accelerator, *arguments, **options)

    fsdp_utils.fsdp2_load_full_state_dict = counted


def with_transformers():
    from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

    class Callback(TrainerCallback):
        def on_train_begin(self, args, state, control, model, **_):
            if USE == "callback":
                scales.append(sum(local(parameter).abs().mean().item() for parameter in model.parameters()))

        def on_step_begin(self, args, state, control, **_):
            wait_for_standbys(state.global_step)

    class Scaled(Trainer):
        def compute_loss(self, model, inputs, **_):
            loss = model(**inputs).loss * sum(scales)
            if USE == "reference":
                loss = loss * reference.to(loss.device)(**inputs).loss.detach()
            if USE == "view":
                loss = loss * (1 + view.std().item())
            return loss

    count_broadcasts()
    set_seed(0)
    scales = [1.0]
    settings = TrainingArguments(
        str(FOLDER),
        max_steps=STEPS,
        per_device_train_batch_size=2,
        learning_rate=1e-2,
        save_strategy="no",
        disable_tqdm=True,
        report_to=[],
        fsdp=True,
        fsdp_config={"version": VERSION, "cpu_ram_efficient_loading": USE != "reference"},
    )
    options = {"dtype": torch.float32, "attention_dropout": 0.1, "attn_implementation": "eager"}
    model = AutoModelForCausalLM.from_pretrained(FOLDER.parent / "pretrained", **options)
    reference = copy.deepcopy(model).requires_grad_(False) if USE == "reference" else None
    view = model.model.embed_tokens.weight.detach() if USE == "view" else None
    examples = [{"input_ids": row, "labels": row} for row in ROWS]
    trainer = Scaled(model=model, args=settings, train_dataset=examples, callbacks=[Callback()])
    trainer.train()
    return trainer.model


def with_lightning():
    import lightning
    from lightning.pytorch.strategies import FSDPStrategy, ModelParallelStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = nn.Sequential(nn.Embedding(64, 9), nn.Linear(9, 9), nn.Dropout(0.1), nn.Linear(9, 64))

        def configure_model(self):
            if VERSION == 2:
                fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])

        def training_step(self, rows):
            return nn.functional.cross_entropy(self.layers(rows[:, :-1]).flatten(0, 1), rows[:, 1:].flatten())

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters(), lr=1e-2)

    lightning.seed_everything(0)
    strategy = FSDPStrategy(auto_wrap_policy={nn.Linear})
    if VERSION == 2:
        strategy = ModelParallelStrategy(data_parallel_size=2, tensor_parallel_size=1)
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False)
    layout = {"devices": 1, "num_nodes": 2} if SHARES_GPUS else {"devices": 2}
    trainer = lightning.Trainer(max_steps=STEPS, accelerator="cuda", strategy=strategy, **layout, **quiet)
    trainer.fit(Module(), torch.utils.data.DataLoader(ROWS, batch_size=3, shuffle=True))
    return trainer.strategy.model


trained = with_transformers() if FRAMEWORK == "transformers" else with_lightning()
is_sharded = any(isinstance(parameter, DTensor) for parameter in trained.parameters())
assert is_sharded if VERSION == 2 else isinstance(trained, FullyShardedDataParallel)
weights = b"".join(local(parameter).cpu().numpy().tobytes() for parameter in trained.parameters())
(FOLDER / f"weights-{os.environ['RANK']}").write_text(hashlib.sha256(weights).hexdigest())
torch.distributed.destroy_process_group()
