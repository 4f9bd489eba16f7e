"""Classifies the files that accompany the weights by their names. No I/O.

The kind decides which targets receive a copy: an export takes the tokenizer but not the RNG state, and must not take
weights that Holdfast did not read, because they would contradict the exported ones.
"""

import re
from collections.abc import Iterable
from typing import Final, Literal

FileKind = Literal["companion", "optimizer", "scheduler", "rng", "training", "tensors"]
ALL_KINDS: Final[frozenset[FileKind]] = frozenset(("companion", "optimizer", "scheduler", "rng", "training", "tensors"))

_TRAINING: Final[tuple[tuple[FileKind, str], ...]] = (
    ("optimizer", r"(rank\d+-of-\d+-)?optimizer(_\d+)?\.(pt|bin)(_.*)?|optimizer_\d+/.*|scaler\.pt"),
    ("scheduler", r"scheduler(_\d+)?\.(pt|bin)"),
    ("rng", r"rng_state(_\d+)?\.pth|random_states_\d+\.pkl"),
    (
        "training",
        r"trainer_state\.json|training_args\.bin|(sampler|dl_state_dict)(_\d+)?\.bin|custom_checkpoint_\d+\.pkl",
    ),
)
_TENSORS: Final = (
    r".*\.(safetensors|bin|pt|pth|ckpt|distcp|gguf|onnx|onnx_data|h5|msgpack|ot|tflite)(\.index(\.\w+)?\.json)?"
)
_MODULE_FOLDER: Final = r"\d+_[A-Za-z]+/.*"
"""sentence-transformers keeps the layers that follow the transformer in folders such as `2_Dense`."""

TOOL_FOLDER: Final = "version control or cache data"
OTHER_CHECKPOINT: Final = "other checkpoints and files of the run"
SECOND_COPY: Final = "a second copy of the weights"
NO_LOSS: Final = (TOOL_FOLDER, OTHER_CHECKPOINT, SECOND_COPY)
"""Reasons for skipping a file that are reported but need no --allow-lossy."""


def kinds_of(names: Iterable[str]) -> dict[str, FileKind]:
    """The kind of each file. A subfolder that contains weights is another model, so all its files are "tensors"."""
    kinds = {name: _own_kind(name) for name in names}
    models = {name.partition("/")[0] for name, kind in kinds.items() if kind == "tensors" and "/" in name}
    return {name: "tensors" if name.partition("/")[0] in models else kind for name, kind in kinds.items()}


def weight_files(names: Iterable[str]) -> set[str]:
    """The files that may hold weights. Another model's subfolder also has others, such as its optimizer's state."""
    candidates = [name for name, kind in kinds_of(names).items() if kind == "tensors"]
    return {name for name in candidates if _holds_weights(name)}


def _holds_weights(name: str) -> bool:
    parts = name.split("/")
    kinds = {_own_kind("/".join(parts[depth:])) for depth in range(len(parts))}
    return "tensors" in kinds and kinds <= {"tensors", "companion"}


def _own_kind(name: str) -> FileKind:
    for kind, pattern in _TRAINING:
        if re.fullmatch(pattern, name):
            return kind
    return "tensors" if re.fullmatch(_TENSORS, name) and not re.fullmatch(_MODULE_FOLDER, name) else "companion"
