"""Accounts for every file under a source folder: it is converted, copied, or left out with a reason.

A reader opens the files that it understands. `with_files()` then puts every other file into `Checkpoint.opaque`, from
where writers copy it, or into `Checkpoint.skipped`. accounting.py decides which target receives which file.
"""

import os
import re
import stat
from collections.abc import Collection, Iterator, Mapping
from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from typing import Final, Literal

from ..remote.location import Location, Place
from .accounting import AVERAGE, AVERAGING, FRAMEWORK, framework_of, optimizer_keys, tensors_in, values_of
from .disk import explained
from .errors import UsageError
from .file_kinds import OTHER_CHECKPOINT, TOOL_FOLDER, FileKind, kinds_of
from .folder_moves import POINTERS
from .manifest import MANIFEST
from .model import Checkpoint, Slab, Span, safe_path

Fate = Literal["converted", "copied", "left out"]
FILES_MAX: Final = 100_000
"""The limit on files that no reader understands. A folder with more is probably a data set or a home folder."""
_TOOLS: Final = r"\.(git|hg|svn|dvc|cache|huggingface|ipynb_checkpoints)|__pycache__|.*\.holdfast"
_JOB_RECORDS: Final = (".drill.json", ".finished.json", ".holdfast-experiment.json", "holdfast-logs", "report.html")
"""What a Holdfast job writes beside its checkpoints: notes for its next launch, and the records of an experiment."""
_DEEPSPEED_SCRIPT: Final = "zero_to_fp32.py"
"""DeepSpeed copies this script next to every checkpoint."""
_INDEXES: Final[Mapping[str, str]] = {
    "holdfast": r"MANIFEST\.json|COMMIT|JOURNAL",
    "deepspeed": r"[^/]*_(model|optim)_states\.pt|layer_[^/]*-model_states\.pt|zero/.*\.pt",
    "megatron": r"metadata\.json|common\.pt",
}
"""For each format, the files that belong to it even if they hold no tensor."""
_LIGHTNING: Final[Mapping[FileKind, tuple[str, ...]]] = {
    "scheduler": ("lr_schedulers",),
    "training": ("loops", "callbacks"),
    "tensors": (AVERAGE, AVERAGING),
}


def fates(checkpoint: Checkpoint) -> dict[str, Fate]:
    """What a conversion to Holdfast's format does with each file, by its path relative to the checkpoint's root."""
    found: dict[str, Fate] = dict.fromkeys((*checkpoint.files, *checkpoint.by_file(), *checkpoint.parsed), "converted")
    found.update(dict.fromkeys((span.file for span in checkpoint.opaque.values()), "copied"))
    found.update(dict.fromkeys(checkpoint.skipped, "left out"))
    return dict(sorted(found.items()))


def with_files(checkpoint: Checkpoint, *, ignore: Collection[str] = ()) -> Checkpoint:
    """Add the files under the checkpoint's root that its reader did not use.

    Args:
        checkpoint: As a reader returned it.
        ignore: Entries of the root that are not entered.

    Raises:
        UsageError: There are more than FILES_MAX such files.
    """
    known = {*fates(checkpoint), *ignore}
    own = _INDEXES.get(checkpoint.format.partition(":")[0], "")
    parsed, opaque, skipped = list(checkpoint.parsed), dict(checkpoint.opaque), dict(checkpoint.skipped)
    root = checkpoint.root
    others = _objects(root, known) if isinstance(root, Location) else _walk(root, known, links=checkpoint.foreign)
    for name, found in others:
        if isinstance(found, str):
            skipped[name] = found
        elif re.fullmatch(own, name):
            parsed.append(name)
        elif name in opaque:
            skipped[name] = "the checkpoint already stores a file of this name"
        else:
            opaque[name] = Span(name, 0, found)
        if len(opaque) + len(skipped) > FILES_MAX:
            raise UsageError(
                f"the checkpoint's folder contains more than {FILES_MAX} other files",
                folder=str(checkpoint.root),
                next="pass the weights file, or move the checkpoint into a folder of its own",
            )
    return replace(checkpoint, parsed=tuple(parsed), opaque=opaque, skipped=skipped)


def with_neighbours(checkpoint: Checkpoint, folder: Place, *, copy: bool) -> Checkpoint:
    """Account for the other entries of `folder`, whose pointer file names the checkpoint in a subfolder.

    Other checkpoints of the run are left out. With `copy`, the remaining files are copied, such as the tokenizer that
    transformers saves beside DeepSpeed's files, and `folder` becomes the root.
    """
    own = checkpoint.root.name
    series = re.sub(r"\d+", r"\\d+", re.escape(own.removesuffix("_universal"))) + r"(_universal)?(\.holdfast)?"
    with explained(folder, "listing a folder"):
        listed = sorted(entry.name for entry in folder.iterdir())
    entries = [name for name in listed if name not in (own, *_JOB_RECORDS) and not re.fullmatch(POINTERS, name)]
    loose = [name for name in entries if copy and not re.fullmatch(series, name)]
    skipped = {name: why for name, why in checkpoint.skipped.items() if not name.startswith("../")}
    if loose in ([], [_DEEPSPEED_SCRIPT]):
        return replace(checkpoint, skipped=skipped | {f"../{name}": OTHER_CHECKPOINT for name in entries})
    others = {name: OTHER_CHECKPOINT for name in entries if name not in loose}
    pointers = tuple(name for name in listed if re.fullmatch(POINTERS, name))
    moved = _from_parent(replace(checkpoint, skipped=skipped))
    return with_files(replace(moved, parsed=moved.parsed + pointers, skipped={**moved.skipped, **others}), ignore=[own])


def _from_parent(checkpoint: Checkpoint) -> Checkpoint:
    """The same checkpoint with paths relative to the parent of its root."""
    prefix = f"{checkpoint.root.name}/"

    def span(old: Span) -> Span:
        return replace(old, file=prefix + old.file)

    def slabs(old: tuple[Slab, ...]) -> tuple[Slab, ...]:
        return tuple(replace(slab, span=span(slab.span)) for slab in old)

    return replace(
        checkpoint,
        root=checkpoint.root.parent,
        states={key: replace(tensor, slabs=slabs(tensor.slabs)) for key, tensor in checkpoint.states.items()},
        copies={key: slabs(copies) for key, copies in checkpoint.copies.items()},
        opaque={name: span(old) for name, old in checkpoint.opaque.items()},
        files={prefix + name: facts for name, facts in checkpoint.files.items()},
        parsed=tuple(prefix + name for name in checkpoint.parsed),
        skipped={prefix + name: why for name, why in checkpoint.skipped.items()},
    )


def object_sizes(root: Location) -> dict[str, int]:
    """List the objects under a prefix, except those named after a saver's attempt.

    Such an object is either in the manifest, or was left by a failed attempt and waits for retention to remove it.
    """
    from .write.object_commit import attempt_of

    with explained(root, "listing a folder"):
        listed = root.files()
    return {name: nbytes for name, nbytes in listed.items() if not (MANIFEST in listed and attempt_of(name))}


def _objects(root: Location, known: Collection[str]) -> Iterator[tuple[str, int | str]]:
    """Like _walk(), for the objects under a prefix."""
    listed = object_sizes(root)
    above = {name: list(accumulate(name.split("/")[:-1], "{}/{}".format)) for name in listed}
    markers = {folder for folders in above.values() for folder in folders}  # empty objects that stand for a folder
    for name, nbytes in sorted(listed.items()):
        if any(one in known or f"{one}/" in known for one in (name, *above[name])):
            continue
        if tool := next((one for one in above[name] if re.fullmatch(_TOOLS, one.rpartition("/")[2])), ""):
            yield f"{tool}/", TOOL_FOLDER
        elif nbytes or name not in markers:
            yield name, nbytes if safe_path(name) else "its name cannot be stored"


def _walk(root: Path, known: Collection[str], *, links: bool) -> Iterator[tuple[str, int | str]]:
    """Each file under `root` that is not `known`, with its size or the reason why it cannot be copied."""
    waiting, entered = [""], {os.path.realpath(root)}
    while waiting:
        prefix = waiting.pop()
        try:
            entries = sorted(os.listdir(root / prefix))
        except OSError as error:
            yield prefix or ".", f"the folder cannot be listed: {error.strerror}"
            continue
        for name in (prefix + entry for entry in entries if prefix + entry not in known):
            path = root / name
            if not path.is_dir():
                yield name, _size(path, name, links=links)
            elif re.fullmatch(_TOOLS, path.name):
                yield f"{name}/", TOOL_FOLDER
            elif path.is_symlink() and (not links or _encloses(os.path.realpath(path), entered)):
                yield name, "a link to a folder that is not followed"
            else:
                entered.add(os.path.realpath(path))
                waiting.append(f"{name}/")


def _encloses(folder: str, entered: Collection[str]) -> bool:
    """Whether following a link to `folder` would lead back into a folder that is already being listed."""
    return any(Path(other).is_relative_to(folder) for other in entered)


def _size(path: Path, name: str, *, links: bool) -> int | str:
    if not safe_path(name):
        return "its name cannot be stored"
    if path.is_symlink() and not (links and path.exists()):
        return "a link that is not followed" if path.exists() else "a link to a file that is missing"
    try:
        facts = path.stat()
    except OSError as error:
        return str(error.strerror)
    if not stat.S_ISREG(facts.st_mode):
        return "not a regular file"
    return facts.st_size if os.access(path, os.R_OK) else "no permission to read it"


def without(checkpoint: Checkpoint, kinds: Collection[str]) -> Checkpoint:
    """Remove the copied files and the metadata of the given kinds. Weights and optimizer states are not touched."""
    file_kinds = kinds_of(checkpoint.opaque)
    opaque = {name: span for name, span in checkpoint.opaque.items() if file_kinds[name] not in kinds}
    metadata = {key: value for key, value in checkpoint.metadata.items() if key != "scheduler" or key not in kinds}
    keys = optimizer_keys(checkpoint) if "optimizer" in kinds else []
    if framework_of(checkpoint) == "lightning":
        keys += [key for kind, names in _LIGHTNING.items() if kind in kinds for key in names]
    if isinstance(metadata.get("client"), dict):
        metadata["client"] = {key: value for key, value in metadata["client"].items() if key not in keys}
    if "optimizer" in kinds and framework_of(checkpoint):
        metadata[FRAMEWORK] = {**metadata[FRAMEWORK], "optimizers": []}
    completeness = dict(checkpoint.completeness)
    completeness.update({topic: "absent" for topic in ("scheduler", "rng") if topic in kinds})
    found = replace(checkpoint, opaque=opaque, metadata=metadata, completeness=completeness)
    before, after = ({name for _, name in tensors_in(values_of(one))} for one in (checkpoint, found))
    orphans = {(name, "opaque") for name in before - after}
    return replace(found, states={key: tensor for key, tensor in checkpoint.states.items() if key not in orphans})
