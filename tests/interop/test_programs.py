"""The installed commands of fine-tuning programs survive a kill, and write the same weights as without Holdfast.

Each program pins its own libraries, so `make programs` gives each an environment. With two ranks, all use torchrun.
"""

from __future__ import annotations

import importlib.util
import json
from pathlib import Path

import pytest

from support import manual
from support.commands import assert_survives_a_kill, is_quiet, run, written
from support.stacks import kills

pytestmark = [pytest.mark.usefixtures("lab"), pytest.mark.slow("fine-tunes SmolLM2 twice")]
ADAPTER = "adapter_model.safetensors"
SUMS = [(f"What is {number} plus 3?", f"{number + 3}.") for number in range(8)]
TRAINING = {"max_steps": 6, "learning_rate": 0.001, "per_device_train_batch_size": 1, "lora_dropout": 0.1}
TRAINING |= {"gradient_accumulation_steps": 1, "use_cpu": True, "bf16": False, "report_to": "none", "output_dir": "out"}


def require(package: str) -> None:
    if importlib.util.find_spec(package) is None:
        pytest.skip(f"{package} is not installed: make programs")


def smollm2_in_float32(folder: Path) -> str:
    """The programs compute in the dtype of the model's configuration, and bfloat16 is very slow on most CPUs."""
    from huggingface_hub import snapshot_download

    patterns = ["*.json", "*.txt", "model.safetensors"]
    folder.mkdir()
    for file in Path(snapshot_download("HuggingFaceTB/SmolLM2-135M-Instruct", allow_patterns=patterns)).iterdir():
        if file.name == "config.json":
            written(folder / file.name, **json.loads(file.read_text()) | {"torch_dtype": "float32"})
        else:
            (folder / file.name).symlink_to(file)
    return str(folder)


def dataset(folder: Path, question: str, answer: str) -> Path:
    """A file of SUMS with these column names."""
    (file := folder / "data" / "train.jsonl").parent.mkdir()
    file.write_text("\n".join(json.dumps({question: asked, answer: result}) for asked, result in SUMS))
    return file


def options(**values: object) -> list[str]:
    return [word for name, value in (TRAINING | values).items() for word in (f"--{name}", str(value))]


@pytest.mark.parametrize("ranks", [1, 2])
def test_trl_ends_with_the_same_adapter(ranks: int, tmp_path: Path, free_port) -> None:
    require("trl")
    model = {"model_name_or_path": smollm2_in_float32(tmp_path / "model"), "use_peft": True, "lora_r": 4}
    launcher = {"nproc_per_node": ranks, "master_port": free_port()} if ranks > 1 else {}
    arguments = options(**model, **launcher, dataset_name=dataset(tmp_path, "prompt", "completion").parent)
    assert_survives_a_kill(tmp_path, ["trl", "sft", *arguments], f"out/{ADAPTER}", step=4, rank=ranks - 1)


def test_trl_leaves_torchruns_weights_and_files_under_the_readmes_command(tmp_path: Path, free_port) -> None:
    require("trl")
    model = {"model_name_or_path": smollm2_in_float32(tmp_path / "model"), "use_peft": True, "lora_r": 4}
    settings = {"max_steps": 10, "save_steps": 3, "save_total_limit": 3, "nproc_per_node": 2}
    data = dataset(tmp_path, "prompt", "completion").parent
    command = ["trl", "sft", *options(**model, **settings, master_port=free_port(), dataset_name=data)]
    holdfast = manual.recommended_command()[:-3]  # The program replaces the number of ranks and the script.

    def outputs(name: str) -> dict[Path, bytes | bool]:
        folder = tmp_path / name / "out"
        return {path.relative_to(folder): path.name == ADAPTER and path.read_bytes() for path in folder.rglob("*")}

    run(tmp_path / "original", command)
    assert outputs("original")[Path(ADAPTER)]
    for name, faults in (("undisturbed", ()), ("killed", kills(9))):
        output = run(tmp_path / name, [*holdfast, *faults, *command], HOLDFAST_REPORT="1")
        assert ("recovered in" in output) == bool(faults), output
        assert faults or is_quiet(output), output
        assert outputs(name) == outputs("original"), output


def test_llama_factory_ends_with_the_same_adapter(tmp_path: Path) -> None:
    require("llamafactory")
    columns = {"prompt": "question", "query": None, "response": "answer"}
    sums = {"file_name": str(dataset(tmp_path, "question", "answer")), "columns": columns}
    written(tmp_path / "dataset_info.json", sums=sums)
    model = {"model_name_or_path": smollm2_in_float32(tmp_path / "model"), "template": "alpaca", "default_system": ""}
    lora = {"stage": "sft", "do_train": True, "finetuning_type": "lora", "lora_rank": 4}
    data = {"dataset": "sums", "dataset_dir": str(tmp_path), "cutoff_len": 64}
    command = ["llamafactory-cli", "train", written(tmp_path / "lora.yaml", **model, **lora, **data, **TRAINING)]
    assert_survives_a_kill(tmp_path, command, f"out/{ADAPTER}", step=4, FORCE_TORCHRUN="1", NPROC_PER_NODE="2")


@pytest.mark.parametrize("ranks", [1, 2])
def test_swift_ends_with_the_same_adapter(ranks: int, tmp_path: Path, free_port) -> None:
    require("swift")
    model = {"model": smollm2_in_float32(tmp_path / "model"), "model_type": "llama", "template": "default"}
    model |= {"torch_dtype": "float32", "fp16": False, "check_model": False, "lora_rank": 4}
    variables = {"USE_HF": "1", "MODELSCOPE_CACHE": str(tmp_path / "cache")}
    if ranks > 1:
        variables |= {"NPROC_PER_NODE": str(ranks), "MASTER_PORT": str(free_port())}
        model |= {"ddp_backend": "gloo"}
    command = ["swift", "sft", *options(**model, dataset=dataset(tmp_path, "query", "response"))]
    assert_survives_a_kill(tmp_path, command, f"out/*/checkpoint-6/{ADAPTER}", step=4, rank=ranks - 1, **variables)
