"""Opens another framework's checkpoint at a URL, by running its reader on a temporary copy of what that reader needs.

    safetensors files      only the headers are copied; tensors are later read from the store by range
    pickled and DCP files  copied completely, because their headers are scattered among the tensors
    all other files        not copied, such as a tokenizer or the other checkpoints of a run

The result and every error name the URL instead of the copy.
"""

import re
from collections.abc import Callable, Collection
from dataclasses import replace
from pathlib import Path
from typing import Final

from ..remote.location import Location
from ..universal.disk import explained
from ..universal.errors import CheckpointError, UsageError
from ..universal.file_kinds import kinds_of
from ..universal.folder_moves import POINTERS
from ..universal.inventory import FILES_MAX
from ..universal.lfs_hint import naming_lfs_pointers
from ..universal.local_copy import LocalCopy
from ..universal.model import Checkpoint, safe_path
from .configs import ADAPTER_CONFIG, MODEL_CONFIG
from .dcp.megatron import pointed_to
from .deepspeed.files import folder_of
from .deepspeed.universal import LATEST

_SAFETENSORS: Final = ".safetensors"
_SAVED_FOLDER: Final[dict[str, Callable[[Path], Path]]] = {
    "deepspeed universal": lambda path: folder_of(path, LATEST),
    "deepspeed": folder_of,
    "fsdp-ranks": lambda path: path,
    "dcp": lambda path: path if (path / ".metadata").is_file() else pointed_to(path) or path,
}
"""For formats whose reader may use any file of a folder: finds that folder, following a run's pointer file."""


def open_url(
    url: Location, detect: Callable[[Path], str | None], open_local: Callable[[Path], Checkpoint]
) -> Checkpoint:
    """Open the checkpoint at `url`. `detect` and `open_local` are applied to its copy."""
    copy = LocalCopy(url.parent, _listed(url))
    path = copy.folder / url.name
    try:
        _fill(copy, path, detect)
        # Only downloaded files can explain an error: the others contain zeros.
        headers = [copy.folder / name for name in copy.sizes if name.endswith(_SAFETENSORS)]
        with naming_lfs_pointers([*copy.complete.values(), *headers]):
            found = open_local(path)
    except BaseException as error:
        copy.remove()
        if isinstance(error, CheckpointError):
            _rename(error, str(copy.folder), str(copy.url))
        raise
    assert isinstance(found.root, Path)
    return replace(found, root=copy.url / "/".join(found.root.relative_to(copy.folder).parts), downloaded=copy.complete)


def _listed(url: Location) -> dict[str, int]:
    """Return the size of each object of the checkpoint, by its path relative to the parent of `url`."""
    with explained(url, "opening a checkpoint"):
        if url.is_file():
            neighbours = (url, url.parent / MODEL_CONFIG, url.parent / ADAPTER_CONFIG)
            return {one.name: one.size() for one in neighbours if one == url or one.is_file()}
        sizes = {f"{url.name}/{name}".removeprefix("/"): nbytes for name, nbytes in url.files().items()}
    if not sizes:
        raise UsageError("no such file or folder", path=str(url))
    if len(sizes) > FILES_MAX:
        raise UsageError(f"not a checkpoint: there are more than {FILES_MAX} objects", path=str(url))
    folders = {str(folder) for name in sizes for folder in Path(name).parents}
    for name, nbytes in sizes.items():
        if not safe_path(name) or (name in folders and nbytes):
            raise UsageError("an object's name cannot be a file's name: remove it", path=str(url), name=repr(name))
    # Some tools mark a folder with an empty object of the same name.
    return {name: nbytes for name, nbytes in sizes.items() if name not in folders}


def _fill(copy: LocalCopy, path: Path, detect: Callable[[Path], str | None]) -> None:
    """Download what the reader of the checkpoint at `path` will read."""
    if path.is_file():
        wanted = list(copy.sizes)
    else:
        direct = {name: Path(name).name for name in copy.sizes if (copy.folder / name).parent == path}
        copy.download(name for name, own in direct.items() if re.fullmatch(POINTERS, own))
        form = detect(path)
        if form in _SAVED_FOLDER:
            folder = _SAVED_FOLDER[form](path)
            wanted = [name for name in copy.sizes if (copy.folder / name).is_relative_to(folder)]
        else:
            used = _used(form, direct.values())
            wanted = [name for name, own in direct.items() if own in used]
            # An index may name shards in a subfolder.
            wanted += [name for name in copy.sizes if form and name not in direct and _is_shard(name, form)]
    copy.download_headers(name for name in wanted if name.endswith(_SAFETENSORS))
    copy.download(name for name in wanted if not name.endswith(_SAFETENSORS))


def _used(form: str | None, names: Collection[str]) -> set[str]:
    """Select the files directly in a Hugging Face or framework folder that its reader may open."""
    if form is None:
        return set()
    pickled = {name for name, kind in kinds_of(names).items() if kind != "companion" and form != "safetensors"}
    return pickled | {name for name in names if name.endswith((_SAFETENSORS, "config.json", ".index.json"))}


def _is_shard(name: str, form: str) -> bool:
    return name.endswith(_SAFETENSORS) or (form != "safetensors" and bool(re.search(r"-of-\d+\.bin\Z", name)))


def _rename(error: CheckpointError, folder: str, url: str) -> None:
    error.message = error.message.replace(folder, url)
    error.fields = {k: v.replace(folder, url) if isinstance(v, str) else v for k, v in error.fields.items()}
    error.args = (error.message,)
