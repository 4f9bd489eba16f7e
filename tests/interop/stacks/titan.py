"""torchtitan's Trainer on its debug model, with FSDP2, tensor and pipeline parallelism. Written for torchtitan 0.2.2.

torchtitan has no CPU mode, so this script gives it a device module that reports no memory use.
"""

import importlib.util
import json
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import torch.distributed as dist
from common import VOCABULARY, arguments, texts
from loops import save_gathered, save_parts, seed_all
from tokenizers import Tokenizer, models, pre_tokenizers
from torch.distributed.fsdp import FSDPModule

NO_DEVICE = SimpleNamespace(
    **dict.fromkeys(("set_device", "reset_peak_memory_stats", "empty_cache", "synchronize"), lambda *_: None),
    current_device=lambda: 0,
    get_device_name=lambda _: "CPU",
    get_device_properties=lambda _: SimpleNamespace(total_memory=1 << 30),
    memory_stats=lambda _: {},
)


def import_for_cpu():
    """Return torchtitan's Trainer and JobConfig. Its import needs triton, for kernels that this model does not use."""
    importlib.import_module("torch._inductor.compile_fx")  # torch must not see the placeholder.
    missing = () if importlib.util.find_spec("triton") else ("triton", "triton.language")
    sys.modules.update(dict.fromkeys(missing, MagicMock()))
    train = importlib.import_module("torchtitan.train")
    importlib.import_module("torchtitan.models.llama3")
    for name in missing:
        del sys.modules[name]
    for name, module in list(sys.modules.items()):
        if name.startswith("torchtitan.") and {"device_type", "device_module"} & vars(module).keys():
            vars(module).update(device_type="cpu", device_module=NO_DEVICE)
    return train.Trainer, train.JobConfig


Trainer, JobConfig = import_for_cpu()
given = arguments("--pipeline", "--no-tensor-parallel")
seed_all()
assets = Path(tempfile.mkdtemp(dir="."))
tokenizer = Tokenizer(models.WordLevel({str(number): number for number in range(VOCABULARY)}, "0"))
tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
tokenizer.save(str(assets / "tokenizer.json"))
(assets / "data").mkdir()
rows = [json.dumps({"text": " ".join(map(str, sample["input_ids"].tolist()))}) for sample in texts(60)]
(assets / "data" / "train.jsonl").write_text("\n".join(rows))

config = JobConfig()
vars(config.model).update(name="llama3", flavor="debugmodel", hf_assets_path=str(assets))
vars(config.training).update(dataset="c4_test", dataset_path=str(assets / "data"), steps=given.steps)
vars(config.training).update(local_batch_size=2, seq_len=12, mixed_precision_param="float32")
config.parallelism.tensor_parallel_degree = 1 if given.no_tensor_parallel else 2
config.parallelism.pipeline_parallel_degree = 2 if given.pipeline else 1
config.lr_scheduler.warmup_steps, config.debug.seed = 2, 0
config.optimizer.implementation, config.activation_checkpoint.mode = "foreach", "none"
trainer = Trainer(config)
for part in trainer.model_parts[0].modules():
    if isinstance(part, FSDPModule):
        part.set_force_sum_reduction_for_comms(True)  # gloo has no PREMUL_SUM.

if given.plain:
    trainer.train()
else:
    import holdfast  # changed

    run = holdfast.protect(*trainer.model_parts, trainer.optimizers, trainer.lr_schedulers, trainer)  # changed
    for step, batch in run.batches(trainer.dataloader, until=given.steps):  # changed
        trainer.step = step + 1  # changed
        trainer.train_step(trainer.batch_generator([batch]))  # changed
(save_parts if given.pipeline else save_gathered)(given, trainer.model_parts[0])
dist.destroy_process_group()
