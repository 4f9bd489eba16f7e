"""Each training stack ends with the original's result, also after a kill.

    HOLDFAST_LONG=1 pytest tests/interop/test_stacks.py [-k NAME]

A script takes `--out DIR`, whose files are compared, and `--plain`, with which it does not call Holdfast.
"""

import importlib.util
from pathlib import Path

import pytest

from support import stacks
from support.stacks import DEEPSPEED, LIGHTNING, SHARDED, STREAMING, TITAN, TRANSFORMERS, Stack

ON_DATASETS = (*TRANSFORMERS, "trl.trainer.sft_trainer", "sentence_transformers")
TRAINER_STREAMING = (*TRANSFORMERS, *STREAMING)
FABRIC = (*LIGHTNING, *SHARDED)


def own_loop(variant: str, title: str, modules: tuple[str, ...], ranks: int = 2) -> Stack:
    return Stack(variant, title, "own_loop.py", modules, options=(), arguments=("--variant", variant), ranks=ranks)


STACKS = [
    Stack("trainer", "transformers' `Trainer`", "trainer.py", TRANSFORMERS),
    Stack("lora", "`Trainer` with LoRA", "trainer.py", TRANSFORMERS, arguments=("--lora",)),
    Stack("twice", "two `train()` calls, killed in the second", "two_trains.py", TRANSFORMERS, kill_step=10),
    Stack("trl_sft", "TRL's `SFTTrainer`", "trl_trainers.py", ON_DATASETS),
    Stack("trl_dpo", "TRL's `DPOTrainer`", "trl_trainers.py", ON_DATASETS, arguments=("--dpo",)),
    Stack("sentences", "sentence-transformers", "sentences.py", ON_DATASETS),
    Stack("lightning", "Lightning's `Trainer`", "lightning_fit.py", LIGHTNING),
    Stack("two_fits", "two `fit()` calls, killed in the second", "two_fits.py", LIGHTNING, kill_step=10),
    Stack("accelerate", "Accelerate", "accelerate_loop.py", TRANSFORMERS, options=()),
    Stack("zero1", "DeepSpeed ZeRO-1, fp32", "zero.py", DEEPSPEED, options=(), arguments=("--zero1", "--fp32")),
    Stack("zero2", "DeepSpeed ZeRO-2, fp16", "zero.py", DEEPSPEED, options=(), arguments=("--zero2", "--fp16")),
    Stack("zero3", "DeepSpeed ZeRO-3, bf16", "zero.py", DEEPSPEED, options=(), arguments=("--zero3",)),
    Stack("zero_trainer", "`Trainer` with ZeRO-3", "zero_trainer.py", DEEPSPEED, arguments=("--zero3",)),
    Stack("zero_accelerate", "Accelerate with ZeRO-2", "zero_accelerate.py", DEEPSPEED, (), ("--zero2",)),
    own_loop("tensor_parallel", "FSDP2 with tensor parallelism, 2 x 2 ranks", SHARDED, ranks=4),
    own_loop("zero", "DDP with `ZeroRedundancyOptimizer`", SHARDED),
    own_loop("shuffle_buffer", "streaming `datasets` with a shuffle buffer and workers", STREAMING),
    own_loop("stateful", "streaming `datasets` in a `StatefulDataLoader`", STREAMING),
    Stack("trainer_stream", "`Trainer` on a streaming dataset", "trainer_streaming.py", TRAINER_STREAMING),
    Stack(
        "trainer_buffer",
        "the same with a shuffle buffer",
        "trainer_streaming.py",
        TRAINER_STREAMING,
        arguments=("--shuffle",),
    ),
    Stack("fabric", "Fabric, DDP with a gradient scaler", "fabric_loop.py", FABRIC, options=()),
    Stack("fabric_parallel", "Fabric, `ModelParallelStrategy`", "fabric_loop.py", FABRIC, (), ("--model-parallel",), 4),
    Stack("titan", "torchtitan 0.2.2's debug model, FSDP2 with tensor parallelism", "titan.py", TITAN, (), ranks=4),
]


@pytest.mark.slow("three jobs")
@pytest.mark.long
@pytest.mark.parametrize("stack", STACKS, ids=lambda stack: stack.name)
def test_a_stack_ends_as_its_original_with_and_without_a_kill(stack: Stack, tmp_path: Path) -> None:
    for package in {module.partition(".")[0] for module in stack.modules}:
        if importlib.util.find_spec(package) is None:
            pytest.skip(f"{package} is not installed: make test-interop")
    original = stacks.original(stack, tmp_path / "original")
    unbroken = stacks.protected(stack, tmp_path / "unbroken")
    killed = stacks.protected(stack, tmp_path / "killed", *stacks.kills(stack.kill_step))
    assert original.files
    (recovery,) = killed.of("recovery")
    assert recovery["exact"], killed.output
    assert recovery["resume_step"] > 0, killed.output
    assert killed.files == unbroken.files, killed.output
    assert unbroken.files == original.files, unbroken.output
