"""Names the tensors in the layer files of a DeepSpeed pipeline.

    layer_03-model_states.pt     {"up.weight": ...}     is "3.up.weight", or "tied_modules.KEY.up.weight"

A tied module is stored in the file of each layer that uses it, without its key. Only ZeRO's list of trained parameters
has that key, so the module is recognized by its shapes and, if several files fit, by its master weights.

Invariant: every layer gets a name. One that is not recognized as tied keeps its number, by which DeepSpeed loads it.
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from ...universal.errors import CorruptError, UnsupportedError
from ...universal.model import Checkpoint, TensorState
from ...universal.read import Reader
from ..builder import Builder
from ..streams import MASTER, WEIGHT, stream
from ..torch_files.read import Stored, read_torch
from .modules import Shapes
from .zero import fragment

TIED: Final = "tied_modules."
Layers = Mapping[int, Mapping[str, Stored]]
"""The tensors of one tensor-parallel rank, by layer number and by name within the layer."""


def tensors_in_file(root: Path, file: str) -> dict[str, Stored]:
    """Return the tensors of a layer's or an expert's state dict."""
    value = read_torch(root, file)
    if not isinstance(value, dict):
        raise CorruptError("the file does not contain a dictionary", file=file)
    return {str(name): tensor for name, tensor in value.items() if isinstance(tensor, Stored)}


def numbers_in(names: Iterable[str]) -> set[int]:
    """Return the layers that these tensors belong to."""
    return {int(first) for name in names if (first := name.partition(".")[0]).isdigit()}


def prefixes_of(layers: Layers, trained: Shapes, is_weight_of: Callable[[str, Stored], bool]) -> dict[int, str]:
    """Return the prefix of each layer's names."""
    found = {number: f"{number}." for number in layers}
    unlisted = sorted(layers.keys() - numbers_in(trained))
    tied = _tied(trained)
    fitting = {
        prefix: [n for n in unlisted if shapes.items() <= {name: t.shape for name, t in layers[n].items()}.items()]
        for prefix, shapes in tied.items()
    }
    claims = Counter(number for numbers in fitting.values() for number in numbers)
    for prefix, numbers in fitting.items():
        uncontested = [number for number in numbers if claims[number] == 1]
        _, largest = max((math.prod(shape), name) for name, shape in tied[prefix].items())
        is_clear = len(numbers) == len(uncontested) == 1
        same = [number for number in numbers if is_clear or is_weight_of(prefix + largest, layers[number][largest])]
        found |= dict.fromkeys(same or uncontested, prefix)  # all but the first become replicas, which are compared
    return found


def _tied(shapes: Shapes) -> dict[str, dict[str, tuple[int, ...]]]:
    """Prefix "tied_modules.embed." -> local name -> shape."""
    found: dict[str, dict[str, tuple[int, ...]]] = {}
    for name, shape in shapes.items():
        key, _, local = name.removeprefix(TIED).partition(".")
        if name.startswith(TIED) and local:
            found.setdefault(f"{TIED}{key}.", {})[local] = shape
    return found


def is_rounded_master(builder: Builder, root: Path, name: str, tensor: Stored) -> bool:
    """Whether a tensor has the values of a parameter's master copy. Both are read up to their first difference."""
    dtype, shape, _ = builder.facts.get((name, MASTER), ("", None, ""))
    if shape is None or shape != tensor.shape:
        return False
    master = TensorState(name, MASTER, dtype, shape, tuple(builder.slabs[name, MASTER].values()))
    weight = TensorState(name, WEIGHT, tensor.dtype, shape, tensor.slabs())
    with Reader(Checkpoint(root, "deepspeed", {master.key: master, weight.key: weight})) as reader:
        pairs = zip(stream(reader, name, MASTER, dtype=tensor.dtype), stream(reader, name, WEIGHT), strict=True)
        return all(bytes(rounded) == bytes(saved) for rounded, saved in pairs)


def shapes_from_slices(mappings: Iterable[Mapping[str, Any]], layers: Layers, file: str) -> dict[str, tuple[int, ...]]:
    """Return a group's param_shapes, which a bf16 pipeline without ZeRO omits, from each rank's slice mappings."""
    sizes: Counter[str] = Counter()
    for mapping in mappings:
        sizes.update({name: fragment(address, file)[0] for name, address in mapping.items()})
    unlisted = sorted(layers.keys() - numbers_in(sizes))
    found = {}
    for name, size in sizes.items():
        local = name.removeprefix(TIED).partition(".")[2]
        tensors = (layers.get(number, {}).get(local) for number in numbers_in([name]) or unlisted)
        shapes = {tensor.shape for tensor in tensors if tensor and tensor.elements == size}
        if len(shapes) != 1:
            raise UnsupportedError("the files do not record a parameter's shape", name=name)
        found[name] = shapes.pop()
    return found
