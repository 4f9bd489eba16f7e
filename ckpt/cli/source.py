"""Opens the path or URL that the user gives: a checkpoint in any format, an adopted one, or a run folder with `latest`.

Only headers are read. The readers for other frameworks' formats are imported only if the checkpoint is not in
Holdfast's format.
"""

import argparse
from contextlib import suppress
from dataclasses import replace
from typing import Final

from holdfast.proto.inputs.text import read_text
from holdfast.proto.inputs.values import parse_path

from ..remote.location import Location, Place
from ..universal.accounting import AUTOEP, CONFIGS, SAVED_NAMES, framework_of, is_private, unaccounted, with_unaccounted
from ..universal.declared_ties import omitted_ties, with_declared_ties
from ..universal.disk import explained, is_below, place_of
from ..universal.errors import UsageError, ignoring_faults
from ..universal.inventory import with_files, with_neighbours
from ..universal.model import Checkpoint
from ..universal.model_names import MODEL_NAMES, has_layer_numbers, under_model_names
from ..universal.open import is_ours, named_by_latest, open_checkpoint
from ..universal.read import Reader
from ..universal.retention import ITERATION, POINTER, committed, committed_steps, newest_step, read_latest
from ..universal.stored_ties import with_copies_tied
from ..universal.tools.adopt import default_home
from ..universal.tools.metrics import step_of
from ..universal.view import View
from .arguments import MODEL_ORDER, variables
from .console import Console

CACHE_BYTES: Final = 256 << 20
CACHE_BYTES_MIN: Final = 16 << 20
"""Bounds on a mapping's block cache. Permuted reads return to the same blocks repeatedly."""
_SPELLING: Final = ("key_layout", "tag", "is_universal", "has_topics", "frozen", "lost_ties", "pickled")
"""What a reshard needs of the topic `source`, and the manifest of an earlier release lacks."""
_STORE_TIES_ONCE: Final = ("hf", "trainer", "accelerate", "deepspeed")


def resolve(text: str | Place, *, adopted: bool = True) -> tuple[Place, bool]:
    """Return the path to open, and whether it is in Holdfast's format. A run folder resolves to its latest checkpoint.

    With `adopted`, the manifest next to another framework's files is preferred, because it holds their digests.
    """
    path = place_of(text)
    with explained(path, "opening a checkpoint"):
        folder = path.is_dir()
        if not folder and not path.exists():
            raise UsageError("no such file or folder", path=str(path))
        if folder and is_ours(path):
            return path, True
        if folder and (newest := newest_step(path)) is not None:
            return newest, True
        named = _pointed_to(path) if folder else None
        if named is not None and committed(named):
            return read_latest(path), True
        homes = [default_home(one) for one in (path, named) if one is not None]
        return next(((home, True) for home in homes if adopted and committed(home)), (path, False))


def open_path(text: str | Place, *, adopted: bool = True) -> Checkpoint:
    """Open the checkpoint at a path, in any supported format."""
    path, is_holdfast = resolve(text, adopted=adopted)
    if is_holdfast:
        return open_checkpoint(path)
    from ..formats.registry import open_any

    return open_any(path)


def _with_every_file(checkpoint: Checkpoint, path: Place) -> Checkpoint:
    """Add the files under `path` that no reader lists: those added after the manifest, or stored next to a pointer."""
    with explained(path, "opening a checkpoint"):
        if not path.is_dir():
            return checkpoint
    if checkpoint.home is not None:
        # The root of an adopted single file is its folder, but the other files there do not belong to it.
        is_folder = is_below(checkpoint.root, path)
        if not (is_folder or default_home(checkpoint.root).resolve() == checkpoint.home.resolve()):
            return checkpoint
        checkpoint = with_files(_checked_by_reader(checkpoint))
    elif not checkpoint.foreign:
        checkpoint = with_files(checkpoint)
    if checkpoint.root.resolve().parent == path.resolve() != checkpoint.root.resolve():
        checkpoint = with_neighbours(checkpoint, path, copy=checkpoint.foreign)
    return _described(checkpoint) if checkpoint.foreign else checkpoint


def _checked_by_reader(adopted: Checkpoint) -> Checkpoint:
    """Add an adopted folder's index and config files, and list the tensors in its files that its manifest lacks."""
    with ignoring_faults():
        fresh = open_path(adopted.root, adopted=False)
        # An older release may have adopted the folder without the files that it did not understand.
        unknown = {*fresh.by_file(), *(() if "adapter_config" in adopted.metadata else ["adapter_config.json"])}
        parsed = tuple(name for name in fresh.parsed if name not in unknown)
        missed = [f"{name} (remove {adopted.home} and adopt again)" for name in _missed(adopted, fresh)[:1]]
        spelling = {key: value for key, value in fresh.topic("source").items() if key in _SPELLING}
        metadata = {**adopted.metadata, "source": spelling | adopted.topic("source")}
        return with_unaccounted(replace(adopted, parsed=parsed, metadata=metadata), [*missed, *unaccounted(fresh)])
    return adopted


def _missed(adopted: Checkpoint, fresh: Checkpoint) -> list[str]:
    """Return the frozen layers and experts that the DeepSpeed reader of an earlier release has overlooked."""
    known = {(tensor.name, tensor.shape) for tensor in adopted.states.values()}
    tensors = fresh.states.values() if fresh.format.startswith("deepspeed") else ()
    return [tensor.name for tensor in tensors if (tensor.name, tensor.shape) not in known and not is_private(tensor)]


def _described(checkpoint: Checkpoint) -> Checkpoint:
    """Read the configs and the metrics that transformers saves beside the files of DeepSpeed or DCP."""
    from ..formats.configs import ADAPTER_CONFIG, MODEL_CONFIG, read_json
    from ..formats.frameworks.progress import trainer_progress

    def value_of(name: str, key: str) -> dict[str, object]:
        with ignoring_faults():  # a file with this name but other content is only copied
            value = read_json(checkpoint.root, checkpoint.opaque[name].file) if name in checkpoint.opaque else None
            return value if isinstance(value, dict) and key in value else {}
        return {}

    if not checkpoint.format.startswith(("deepspeed", "dcp")):
        return checkpoint
    progress = trainer_progress(value_of("trainer_state.json", "global_step"))
    found = {
        "model_config": checkpoint.metadata.get("model_config") or value_of(MODEL_CONFIG, "model_type"),
        "adapter_config": checkpoint.metadata.get("adapter_config") or value_of(ADAPTER_CONFIG, "peft_type"),
        "trainer": progress and {**progress, **(checkpoint.metadata.get("trainer") or {})},
    }
    return replace(checkpoint, metadata={**checkpoint.metadata, **{key: item for key, item in found.items() if item}})


def _pointed_to(folder: Place) -> Place | None:
    """Return the Holdfast checkpoint or DeepSpeed tag that `latest` names, or else Megatron's newest iteration."""
    if (folder / POINTER).is_file() or isinstance(folder, Location) or not (folder / ITERATION).is_file():
        return named_by_latest(folder)
    from ..formats.dcp.megatron import pointed_to

    return pointed_to(folder)


def record_step(console: Console, checkpoint: Checkpoint, path: str | Place) -> None:
    """Have the result name the checkpoint that `path` has resolved to, and its step."""
    place = place_of(path)
    is_inside = checkpoint.root.resolve().parent == place.resolve() != checkpoint.root.resolve()
    console.reading(place / checkpoint.root.name if is_inside else place, _step_of(checkpoint))


def _step_of(checkpoint: Checkpoint) -> float | None:
    """Return the step that a resume would take, or None if the counters do not show one."""
    if (step := step_of(checkpoint)) is None or checkpoint.topic("trainer"):
        return step
    from ..formats.resuming import saved_step

    with suppress(UsageError):
        return saved_step(checkpoint).step
    return None


def earlier_checkpoint(text: str) -> Place | None:
    """Return the checkpoint of a run folder that a resume would try if the newest is damaged."""
    with ignoring_faults():
        for path in reversed([*committed_steps(place_of(text)).values()][:-1]):
            with ignoring_faults():
                open_checkpoint(path)
                return path
    return None


def _module_of(checkpoint: Checkpoint, arguments: argparse.Namespace) -> str:
    """Return the module that the user has chosen, or the trained one if a model folder may drop its copies."""
    from .modules import WHOLE, protected_copies

    module = getattr(arguments, "module", None) or ""
    is_folder = getattr(arguments, "to", "").partition(":")[0] in ("hf", "peft") and not arguments.layout
    may_drop = is_folder and getattr(arguments, "drop_modules", False)
    if module == WHOLE or (not module and may_drop and (arguments.allow_lossy or hasattr(arguments, "module"))):
        return protected_copies(checkpoint)[0] or module
    return module


def _for_folder(checkpoint: Checkpoint, arguments: argparse.Namespace, *, unwrap: bool) -> Checkpoint:
    """Apply --module, and remove the wrappers' prefixes if the target is a model folder."""
    if module := _module_of(checkpoint, arguments):
        from .model_folder import with_config_of
        from .modules import chosen_module

        checkpoint = with_config_of(chosen_module(checkpoint, module), checkpoint, module)
    kind = getattr(arguments, "to", "").partition(":")[0]
    # A Trainer that was given a wrapped model needs its own names back.
    is_folder = kind in ("hf", "peft") or (kind == "trainer" and framework_of(checkpoint) != kind)
    if getattr(arguments, "layout", None) or not (is_folder or unwrap):
        return checkpoint
    from .model_folder import without_wrappers

    return without_wrappers(checkpoint)


def open_reader(
    arguments: argparse.Namespace,
    path: str,
    console: Console | None = None,
    *,
    layer_numbers: bool = False,
    unwrap: bool = False,
) -> Reader:
    """Open a reader for the checkpoint at `path`, applying each --layout in order. The caller must close it.

    This is where every command gets the model's own tensor names, its ties and the names of its trained tensors. With
    `layer_numbers`, a checkpoint of `Trainer(model=...)` keeps the names that a Trainer needs to resume from it. With
    `unwrap`, wrappers' prefixes are removed whatever the target is. `console` gets the step.
    """
    verify = not getattr(arguments, "no_verify", False)
    checkpoint = _with_every_file(open_path(path), place_of(path))
    if console is not None:
        record_step(console, checkpoint, path)
    if (names := parameter_names(arguments)) and MODEL_NAMES not in checkpoint.metadata:  # see from_job.for_target()
        from ..formats.frameworks.parameter_names import with_parameter_names

        checkpoint = with_parameter_names(checkpoint, names)
    has_config = any(topic in checkpoint.metadata for topic in CONFIGS)  # from_pretrained() compiles no block
    named = under_model_names(checkpoint, compiled=not has_config)
    named = with_declared_ties(_for_folder(named, arguments, unwrap=unwrap))
    if has_config:
        from ..formats.frameworks.adapters import with_trained_names

        named = with_trained_names(named)
        if getattr(arguments, "to", "").startswith(_STORE_TIES_ONCE) and not getattr(arguments, "layout", None):
            named = with_copies_tied(named)
    if layer_numbers and has_layer_numbers(checkpoint):
        named = replace(checkpoint, metadata={**checkpoint.metadata, **named.metadata})
    if getattr(arguments, "weights_only", False):
        from .modules import with_other_modules

        named = with_other_modules(named)
    layouts: list[str] = getattr(arguments, "layout", [])
    if layouts:  # the user's mapping decides the names
        named = replace(named, metadata={key: value for key, value in named.metadata.items() if key != SAVED_NAMES})
    reader = Reader(named, verify=verify)
    if not layouts:
        return reader
    try:
        limit: int = getattr(arguments, "max_memory", 0)
        cache = min(CACHE_BYTES, max(limit // 4, CACHE_BYTES_MIN)) if limit else CACHE_BYTES
        return mapped(reader, layouts, variables(arguments.set), cache)
    except BaseException:
        reader.close()
        raise


def under_same_names(readers: list[Reader], arguments: argparse.Namespace, console: Console) -> list[Reader]:
    """Give checkpoints of one transformers model the same names and ties, unless --layout decides the names."""
    if arguments.layout or not any("model_config" in reader.checkpoint.metadata for reader in readers):
        return readers
    from ..universal.saved_names.choice import aligned, shapes_of
    from ..universal.saved_names.in_memory import as_state_dict, without_autoep
    from ..universal.saved_names.releases import with_same_spelling, with_same_ties

    if not all(reader.checkpoint.topic("source").get(AUTOEP) for reader in readers):
        readers = list(map(without_autoep, readers))
    renamed = with_same_spelling(aligned(readers))
    if renamed != readers:
        console.note("the checkpoints name the model's tensors differently, so the names of save_pretrained() are used")
    if len({frozenset(shapes_of(reader.checkpoint)) for reader in renamed}) > 1:
        renamed = max(renamed, [as_state_dict(reader)[0] for reader in readers], key=_agreement)
    every = [reader.checkpoint for reader in renamed]
    for index, checkpoint in enumerate(every):
        if omitted := omitted_ties(checkpoint, every):
            renamed[index] = View(replace(checkpoint, aliases={**checkpoint.aliases, **omitted}), [renamed[index]])
    return with_same_ties(renamed)


def _agreement(readers: list[Reader]) -> tuple[int, int]:
    """Some ties are known only under the names of state_dict()."""
    from ..universal.saved_names.choice import common_elements

    return common_elements(readers), sum(bool(reader.checkpoint.aliases) for reader in readers)


def parameter_names(arguments: argparse.Namespace) -> list[str]:
    """Return the names in the file of --param-names, if it was given. Raises UsageError if it has none."""
    path = getattr(arguments, "param_names", None)
    if not path or path == MODEL_ORDER:
        return []
    if not (names := read_text(parse_path(path, what="--param-names"), what="--param-names").split()):
        raise UsageError("--param-names needs one name for each parameter, but the file is empty", path=path)
    return names


def mapped(reader: Reader, layouts: list[str], given: dict[str, int], cache: int) -> Reader:
    """Wrap `reader` in each mapping in turn. "NAME:reverse" applies a mapping backwards."""
    from ..universal.mapping import Mapped, load_layout

    steps = [load_layout(text.removesuffix(":reverse")) for text in layouts]
    known = {name for layout in steps for name in layout.variables}
    if unknown := given.keys() - known:
        raise UsageError("--set names a variable that no mapping has", variable=min(unknown), known=sorted(known))
    for text, layout in zip(layouts, steps, strict=True):
        values = {name: value for name, value in given.items() if name in layout.variables}
        reader = Mapped(reader, layout, values, reverse=text.endswith(":reverse"), cache=cache)
    return reader
