"""The parts of a merge that are not averaged: configuration, companion files, and a framework's own values.

These come from one source, the base: the newest one with a non-zero weight. The choice does not depend on the order of
the sources. Training state (scheduler, RNG, loop counters) is taken only together with averaged optimizer states.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import PurePosixPath
from typing import Any, Final

from ..accounting import ADAPTER, CONFIGS, FRAMEWORK, UNREAD, framework_of, notes_of, some, texts_of
from ..errors import MappingError
from ..file_kinds import ALL_KINDS, kinds_of
from ..inventory import without
from ..model import Checkpoint, Kept
from ..read import Reader
from .diff import same_file
from .metrics import step_of

_WEIGHT_SUFFIXES: Final = (".safetensors", ".bin", ".pt", ".pth")
_LOADED_TEXTS: Final = ("lora_adapter_metadata",)
"""The keys of a safetensors header that configure a loader: diffusers reads a LoRA's rank and alpha there."""
_PROCESSING: Final = (
    r"(.*/)?(tokenizer(_config)?\.json|vocab\.(json|txt)|merges\.txt|added_tokens\.json|special_tokens_map\.json"
    r"|.*\.(model|spm|tiktoken|jinja)|chat_template\.json|.*processor_config\.json)"
)
_INCIDENTAL: Final = (
    r"padding|truncation|(padding|truncation)_\w+|pad_to_multiple_of|pad_token_type_id|max_length|stride"
)
_OF_ORIGIN: Final = r"is_local|local_files_only|_?name_or_path|\w+_file|(\w+\.)?(\w+_version|base_model_name_or_path)"
"""Keys in which a tokenizer remembers its last call, and those that say where a configuration came from."""


def base_of(every: Sequence[Checkpoint], weights: Sequence[float]) -> int:
    """The index of the base."""

    def order(index: int) -> tuple[object, ...]:
        one = every[index]
        files = str(one.root.resolve()), sorted(one.by_file())
        return weights[index] != 0, step_of(one) or 0.0, weights[index], one.id, files

    return max(range(len(every)), key=order)


def unaveraged(base: Checkpoint, every: Sequence[Checkpoint], *, moments: bool) -> Checkpoint:
    """The result of the merge without its averaged tensors."""
    _refuse_other_structure(every, moments=moments)
    resumable = moments and bool(framework_of(base))
    rest = without(base, {"tensors"} if resumable else ALL_KINDS - {"companion"})
    topics = (*CONFIGS, FRAMEWORK, "client", "scheduler") if framework_of(base) else CONFIGS
    metadata = {topic: rest.metadata[topic] for topic in topics if topic in rest.metadata}
    has_headers = base.topic("source").get("framework") == "safetensors" or not texts_of(base).keys().isdisjoint(
        _LOADED_TEXTS
    )
    if has_headers and not framework_of(base) and (texts := _texts([base, *every])):
        metadata["client"] = texts
    if ADAPTER in metadata:
        metadata[ADAPTER] = _adapter_facts(metadata[ADAPTER], every)
    if isinstance(base.metadata.get("source"), dict):
        metadata["source"] = _source(base, every, optimizer=moments)
    if resumable and (step := step_of(base)) is not None:
        metadata["trainer"] = {"step": int(step)}  # the base's metrics do not describe the average
    completeness: dict[str, Kept] = {
        topic: rest.completeness.get(topic, "absent") if resumable else "absent" for topic in ("rng", "scheduler")
    }
    others = {name: one.opaque[name] for one in every for name in _of_kind(one, "companion")}
    steps = {
        name: max(other.steps.get(name, step) for other in every) for one in every for name, step in one.steps.items()
    }
    return Checkpoint(
        root=base.root,
        format="merged",
        states={
            key: replace(t, slabs=()) for key, t in rest.states.items() if t.role == "opaque" and framework_of(base)
        },
        groups=base.groups if moments else (),
        steps=steps if moments else {},
        metadata=metadata,
        completeness={**completeness, "data": "absent", "optimizer": "remapped" if moments else "absent"},
        opaque={**others, **rest.opaque},
        skipped={name: why for one in every for name, why in one.skipped.items() if not name.startswith("../")},
    )


def _texts(every: Sequence[Checkpoint]) -> dict[str, str]:
    """The entries of the first checkpoint's headers that a loader reads, or that all others have too."""
    first, *others = map(texts_of, every)
    shared = {key: text for key, text in first.items() if all(other.get(key) == text for other in others)}
    return shared | {key: first[key] for key in _LOADED_TEXTS if key in first}


def _adapter_facts(base: Mapping[str, Any], every: Sequence[Checkpoint]) -> dict[str, Any]:
    """A tensor that has changed in any source has changed in their average."""
    facts = [one.metadata.get(ADAPTER, {}) for one in every]
    keys = [key for key in ("trained", "resized") if any(key in one for one in facts)]
    return {**base, **{key: sorted({name for one in facts for name in one.get(key, ())}) for key in keys}}


def _refuse_other_structure(every: Sequence[Checkpoint], *, moments: bool) -> None:
    ties = {tie for one in every for tie in one.aliases.items()}
    if differing := {tie for one in every for tie in ties - one.aliases.items() if not _lacks_head(one, tie[0])}:
        raise MappingError("a parameter is tied in only some of the checkpoints", name=min(differing)[0])
    for one in every if moments else ():
        if [group.params for group in one.groups] != [group.params for group in every[0].groups]:
            raise MappingError(
                "the optimizer groups hold different parameters in the checkpoints", checkpoint=str(one.root)
            )


def _lacks_head(checkpoint: Checkpoint, alias: str) -> bool:
    """Whether it is a transformers model without this name, as another class of the same base model is."""
    names = {*checkpoint.aliases, *(name for name, _ in checkpoint.states)}
    return "model_type" in checkpoint.topic("model_config") and alias not in names


def _source(base: Checkpoint, every: Sequence[Checkpoint], *, optimizer: bool) -> dict[str, Any]:
    """Return the base's `source` topic, extended with everything that was not read from any of the sources."""
    found = {key: value for key, value in base.metadata["source"].items() if key not in ("notes", "damaged", UNREAD)}
    if unread := sorted({str(line) for one in every for line in one.topic("source").get(UNREAD, ())}):
        found[UNREAD] = unread
    if notes := [note for note in notes_of(base) if optimizer or "optimizer" not in note]:
        found["notes"] = notes
    return found


def _of_kind(checkpoint: Checkpoint, kind: str) -> list[str]:
    return [name for name, its in kinds_of(checkpoint.opaque).items() if its == kind]


def differing_files(sources: Sequence[Reader]) -> list[str]:
    """The companion files whose content is not the same in all sources that have them."""
    found = []
    for name in sorted({name for reader in sources for name in _of_kind(reader.checkpoint, "companion")}):
        first, *others = (reader for reader in sources if name in reader.checkpoint.opaque)
        if not all(same_file(first, other, name) for other in others):
            found.append(name)
    return found


def loader_conflicts(sources: Sequence[Reader], differing: Sequence[str]) -> Iterator[str]:
    """Describe what gives the sources' weights different meanings, for which a merge needs --allow-lossy."""
    every = [reader.checkpoint for reader in sources]
    has_code = any("auto_map" in one.topic("model_config") for one in every)
    variants = {key: [texts_of(one).get(key, "").encode() for one in every] for key in _LOADED_TEXTS}
    for name in differing:
        if re.fullmatch(_PROCESSING, name) or (has_code and name.endswith(".py")):
            variants[name] = [bytes(reader.opaque(name)) for reader in sources if name in reader.checkpoint.opaque]
    if names := [name for name, contents in variants.items() if len(set(map(_meaning, contents))) > 1]:
        yield f"the checkpoints have different tokenizers, code or settings, and only one is kept: {some(names)}"


def _meaning(content: bytes) -> bytes:
    """Return JSON without its layout and incidental keys, and anything else unchanged."""
    try:
        items = json.loads(content).items()
    except ValueError, AttributeError, RecursionError:
        return content
    # The keys of a vocabulary are words, and its values are numbers.
    is_vocabulary = all(type(value) is int for _, value in items)
    kept = {key: value for key, value in items if is_vocabulary or not re.fullmatch(f"{_INCIDENTAL}|{_OF_ORIGIN}", key)}
    sets = {
        key: sorted(value, key=str) for key, value in kept.items() if key.endswith("_modules") and type(value) is list
    }
    return json.dumps(kept | sets, sort_keys=True).encode()


def unmerged_weights(every: Sequence[Checkpoint], differing: Sequence[str]) -> Iterator[str]:
    """Describe the files that hold weights and cannot be averaged, for which a merge needs --allow-lossy."""
    if unread := sorted({name for one in every for name in _of_kind(one, "tensors")}):
        yield f"files with weights that are not read are left out: {some(unread)}"
    if copied := [name for name in differing if PurePosixPath(name).suffix in _WEIGHT_SUFFIXES]:
        yield f"files with weights that differ are copied from one checkpoint, not averaged: {some(copied)}"


def differing_settings(every: Sequence[Checkpoint]) -> list[str]:
    """The keys of config.json, or of Lightning's hyperparameters, that are not the same in all sources."""
    tables: list[Mapping[str, Any]] = []
    for one in every:
        own = one.topic("client").get("hyper_parameters")
        tables += [table for table in (one.metadata.get("model_config"), own) if isinstance(table, dict)][:1]
    keys = {key for table in tables for key in table} - {"transformers_version", "_name_or_path"}
    return sorted(key for key in keys if any(table.get(key) != tables[0].get(key) for table in tables))
