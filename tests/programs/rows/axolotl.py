"""axolotl's sample packing has a batch sampler of its own, and replaces torch's fetcher."""

from programs import inputs
from programs.program import TORCH, Program, torchrun


def prepare() -> None:
    inputs.language_model()
    inputs.sums("instruction", "output")
    model = {"base_model": "model", "bf16": False, "fp16": False, "seed": 1}
    lora = {"adapter": "lora", "lora_r": 4, "lora_alpha": 8, "lora_dropout": 0.1, "lora_target_linear": True}
    lora |= {f"lora_{layer}_kernel": False for layer in ("mlp", "qkv", "o", "embedding")}
    data = {"datasets": [{"path": "data/train.jsonl", "type": "alpaca"}], "dataset_num_proc": 1}
    packing = {"sample_packing": True, "sequence_len": 384, "attn_implementation": "sdpa"}
    steps = {"micro_batch_size": 1, "gradient_accumulation_steps": 1, "optimizer": "adamw_torch", "num_epochs": 10}
    inputs.write("lora.yaml", {**model, **lora, **data, **packing, **steps, **inputs.SCHEDULE})


PROGRAM = Program(
    title="axolotl",
    job="`axolotl.cli.train` with LoRA and sample packing",
    requirements=("axolotl==0.21.0", *TORCH),
    overrides=("zstandard>=0.24",),
    prepare=prepare,
    command=torchrun("-m", "axolotl.cli.train", "lora.yaml", ranks=1),
    ranks=1,  # With more, it asks for the GPUs' topology.
    variables={"AXOLOTL_DO_NOT_TRACK": "1", "ACCELERATE_USE_CPU": "true"},
    weights=inputs.TRAINER_WEIGHTS,
    saved_step=8,
    kill_step=14,
)
