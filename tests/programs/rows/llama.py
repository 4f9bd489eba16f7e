"""LLaMA-Factory's command, which starts torchrun as a child process."""

from programs import inputs
from programs.program import TORCHVISION, Program


def prepare() -> None:
    inputs.language_model()
    inputs.sums("question", "answer")
    columns = {"prompt": "question", "query": None, "response": "answer"}
    inputs.write("data/dataset_info.json", {"sums": {"file_name": "train.jsonl", "columns": columns}})
    model = {"model_name_or_path": "model", "template": "alpaca", "default_system": ""}
    lora = {"stage": "sft", "do_train": True, "finetuning_type": "lora", "lora_rank": 4}
    inputs.write("lora.yaml", {"dataset": "sums", "cutoff_len": 64, **model, **lora, **inputs.TRAINING})


PROGRAM = Program(
    title="LLaMA-Factory",
    job="`llamafactory-cli train` with LoRA",
    requirements=("llamafactory==0.9.5", *TORCHVISION),
    overrides=("datasets==4.4.0",),
    prepare=prepare,
    command=("llamafactory-cli", "train", "lora.yaml"),
    variables={"FORCE_TORCHRUN": "1", "NPROC_PER_NODE": "2", "DISABLE_VERSION_CHECK": "1"},
    weights=inputs.TRAINER_WEIGHTS,
    saved_step=8,
    kill_step=14,
    true_warnings=("which the script has loaded from its own checkpoint",),
)
