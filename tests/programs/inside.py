"""The steps that need a program's environment: `prepare ROW`, and `digest FILE...`, which writes digests.json."""

import hashlib
import json
import sys
from collections.abc import Iterator
from pathlib import Path

import torch
from safetensors.torch import load_file

from programs.program import load


def digests(value: object, name: str = "") -> Iterator[tuple[str, str]]:
    if isinstance(value, torch.nn.Module):
        value = value.state_dict()
    if isinstance(value, list | tuple):
        value = dict(enumerate(value))
    if isinstance(value, dict):
        for key, item in value.items():
            yield from digests(item, f"{name}/{key}")
    elif isinstance(value, torch.Tensor):
        content = hashlib.sha256(value.detach().flatten().contiguous().view(torch.uint8).numpy()).hexdigest()
        yield name, f"{value.dtype} {list(value.shape)} {content}"


def read(file: str) -> object:
    """The job has just written the file, so its pickle is trusted."""
    return load_file(file) if file.endswith(".safetensors") else torch.load(file, weights_only=False)


if __name__ == "__main__":
    if sys.argv[1] == "prepare":
        torch.manual_seed(0)
        load(sys.argv[2]).prepare()
    else:
        Path("digests.json").write_text(json.dumps({file: dict(digests(read(file))) for file in sys.argv[2:]}))
