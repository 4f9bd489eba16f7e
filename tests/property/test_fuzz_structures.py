"""Fuzzes files that unpickle correctly but have invalid contents: any value anywhere raises at most CheckpointError.

    a valid checkpoint ─▶ one value in one file replaced, removed or given another type ─▶ open, read, write again

test_fuzz_parsers.py mutates bytes, which mostly breaks unpickling. These tests mutate the unpickled values.
"""

import contextlib
import random
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from holdfast.ckpt.formats import open_any, write_as
from holdfast.ckpt.formats.deepspeed.read import NAMES
from holdfast.ckpt.formats.pickles.inert import Instance
from holdfast.ckpt.formats.pickles.pickling import Construct
from holdfast.ckpt.formats.torch_files.read import Stored, read_torch
from holdfast.ckpt.formats.torch_files.write import Tensor, write_torch
from holdfast.ckpt.universal.errors import CheckpointError
from holdfast.ckpt.universal.read import Reader

from support.tensor_parallel import saved
from support.variants import sample_size

ODD: list[Any] = [
    None,
    True,
    0,
    3,
    -1,
    1.5,
    10**13,
    10**30,
    "x",
    "",
    b"y",
    [],
    {},
    (),
    [1],
    {"a": 1},
    {0: [None]},
    [[]],
]
EDITS = sample_size(20, 100)
Path_ = tuple[Any, ...]


def writable(value: Any, folder: Path) -> Any:
    """Convert a value that was read into one that can be written: load tensor bytes and turn stubs into objects."""
    if isinstance(value, Stored):
        with open(folder / value.file, "rb") as file:
            file.seek(value.offset)
            data = file.read(value.nbytes)
        return Tensor(value.dtype, value.shape, lambda: [data])
    if isinstance(value, Instance):
        args = tuple(writable(item, folder) for item in value.args)
        return Construct(value.cls, args, writable(value.state, folder), new=value.state is not None)
    if isinstance(value, dict):
        return {key: writable(item, folder) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value)(writable(item, folder) for item in value)
    return value


def places(value: Any, at: Path_ = ()) -> list[Path_]:
    """The paths of all nested values that can be mutated."""
    inner = value.items() if isinstance(value, dict) else enumerate(value) if isinstance(value, list) else ()
    found = [] if not at else [at]
    for key, item in inner:
        found += places(item, (*at, key))
    return found


def changed(value: Any, at: Path_, make: Callable[[Any], Any]) -> Any:
    """A copy with `make` applied to the value at `at`. If `make` returns `...`, the value is removed."""
    if not at:
        return make(value)
    copy = dict(value) if isinstance(value, dict) else list(value)
    new = changed(copy[at[0]], at[1:], make)
    if new is ...:
        del copy[at[0]]
    else:
        copy[at[0]] = new
    return copy


@pytest.fixture(scope="module")
def wholes(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    folder = tmp_path_factory.mktemp("wholes")
    source = saved(folder / "source")
    targets = {"zero1": "deepspeed:zero1,dp=1,tp=2", "zero3": "deepspeed:zero3,dp=2,tp=1",
               "universal": "deepspeed-universal", "torch": "torch"}  # fmt: skip
    for name, target in targets.items():
        write_as(target, source, folder / name)
    return {name: folder / name for name in targets}


def use(path: Path, scratch: Path) -> None:
    """Open the checkpoint, read every tensor, and convert it to several formats."""
    checkpoint = open_any(path)
    with Reader(checkpoint) as reader:
        for name, state in checkpoint.states:
            reader.read(name, state)
        for target in ("deepspeed:zero1,dp=2", "deepspeed-universal", "torch"):
            with contextlib.suppress(CheckpointError):
                write_as(target, reader, scratch / target)


@pytest.mark.parametrize("name", ["zero1", "zero3", "universal", "torch"])
def test_a_mutated_value_raises_only_checkpoint_error(wholes: dict[str, Path], tmp_path: Path, name: str) -> None:
    chance, whole = random.Random(7), wholes[name]
    files = sorted(whole.rglob("*.pt")) if whole.is_dir() else [whole]
    known = {file: writable(read_torch(file.parent, file.name, names=NAMES), file.parent) for file in files}
    for number in range(EDITS):
        file = chance.choice(files)
        spots = places(known[file])
        if not spots:
            continue
        at = chance.choice(spots)
        odd = chance.choice([*ODD, ...])
        copy = tmp_path / str(number)
        shutil.copytree(whole, copy) if whole.is_dir() else shutil.copy(whole, copy)
        target = copy / file.relative_to(whole) if whole.is_dir() else copy
        target.unlink()
        with contextlib.suppress(TypeError, ValueError):  # values that Holdfast's pickle writer cannot store
            write_torch(target, changed(known[file], at, lambda value, odd=odd: odd))
        try:
            use(copy, tmp_path / f"{number}-again")
        except CheckpointError:
            continue
        except Exception as error:
            raise AssertionError(f"{file.name}: {at} = {odd!r}: {type(error).__name__}: {error}") from error
