"""Reconciles the files that different releases of transformers have saved of one model.

They differ in the base model's prefix, in a few renamed parameters, in which names of a tied tensor they store, and in
constant buffers. Invariant: a tensor gets only a name that another of the checkpoints has, and becomes tied only if its
bytes equal its owner's.
"""

import contextlib
import re
from collections.abc import Collection, Sequence
from dataclasses import replace
from typing import Final

from ..accounting import SAVED_NAMES
from ..declared_ties import with_declared_ties
from ..model import Checkpoint, TensorState
from ..read import Reader
from ..view import View, blocks
from .choice import shapes_of
from .library_tables import RELEASE
from .view import SavedNames

_RENAMED: Final = {
    "LayerNorm.gamma": "LayerNorm.weight",
    "LayerNorm.beta": "LayerNorm.bias",
    "pos_conv_embed.conv.weight_g": "pos_conv_embed.conv.parametrizations.weight.original0",
    "pos_conv_embed.conv.weight_v": "pos_conv_embed.conv.parametrizations.weight.original1",
}
_CONSTANT: Final = r"(.*\.)?(position_ids|token_type_ids|inv_freq|masked_bias|causal_mask|relative_position_index)"
_UNUSED_BIAS: Final = r"decoder\.block\.0\.layer\.1\.EncDecAttention\.relative_attention_bias\.weight"
OBSOLETE: Final = {
    "gpt2 gptj gpt_neo gpt_neox": r".*\.(attn|attention)\.(masked_)?bias",
    "gpt_neox llama mistral": r".*\.rotary_emb\.inv_freq",
    "albert bert camembert clip deberta deberta-v2 distilbert electra mpnet roberta xlm-roberta": r".*\.position_ids",
    "mt5 t5": _UNUSED_BIAS,
}
"""By model type, the tensors of published files that the model no longer has."""


def is_saved_form(checkpoint: Checkpoint) -> bool:
    """Whether it is a transformers model under the names of save_pretrained()."""
    source = checkpoint.topic("source")
    is_saved = source.get("framework") in ("safetensors", "transformers", "trainer") or SAVED_NAMES in source
    return is_saved and "model_type" in checkpoint.topic("model_config")


def loading_release(checkpoint: Checkpoint, given: str | None = None) -> tuple[str, str]:
    """Return the version of transformers that will load a conversion, and how that is known."""
    if given:
        return given, "as requested"
    from importlib import metadata  # Most commands do not need it, and it is slow to import.

    with contextlib.suppress(metadata.PackageNotFoundError):
        return metadata.version("transformers"), "installed"
    if saved := checkpoint.topic("model_config").get("transformers_version"):
        return str(saved), "which saved the source"
    return RELEASE, "the newest that Holdfast knows"


def obsolete_names(checkpoint: Checkpoint) -> set[str]:
    """Return the tensors that from_pretrained() ignores, and that load_state_dict() would refuse."""
    kind = checkpoint.topic("model_config").get("model_type")
    pattern = "|".join(pattern for kinds, pattern in OBSOLETE.items() if kind in kinds.split())
    return {name for name in shapes_of(checkpoint) if re.fullmatch(pattern, name)}


def current_name(name: str) -> str:
    """Return the name under which from_pretrained() loads a tensor of an early release."""
    return next((name.removesuffix(old) + new for old, new in _RENAMED.items() if name.endswith(old)), name)


def is_constant(tensor: TensorState) -> bool:
    """Whether it is one of the tensors that earlier releases saved, and that a model computes or never uses."""
    is_mask = tensor.name.endswith(("attn.bias", "attention.bias")) and len(tensor.shape) == 4
    return is_mask or re.fullmatch(f"{_CONSTANT}|{_UNUSED_BIAS}", tensor.name) is not None


def with_same_spelling(readers: Sequence[Reader]) -> list[Reader]:
    """Give each checkpoint the newer names and the base model's prefix, where another one has them."""
    every = [shapes_of(reader.checkpoint).keys() | reader.checkpoint.aliases.keys() for reader in readers]
    known = set().union(*every)
    found = []
    for reader, own in zip(readers, every, strict=True):
        if table := _respellings(own, known - own):
            view = SavedNames(reader, table)
            reader = View(with_declared_ties(view.checkpoint), [view])
        found.append(reader)
    return found


def _respellings(own: Collection[str], others: Collection[str]) -> dict[str, str]:
    """Map the names that only other checkpoints have to this one's."""
    prefixes = {name.partition(".")[0] + "." for name in others} - {name.partition(".")[0] + "." for name in own}
    tables = []
    for prefix in ("", *sorted(prefixes)):
        pairs = ((prefix + spelling, name) for name in own for spelling in (name, current_name(name)))
        renamed = {name: new for new, name in pairs if new in others}
        if not prefix or 2 * len(renamed) > len(own):
            tables.append({new: name for name, new in renamed.items()})
    return max(tables, key=len)


def with_same_ties(readers: Sequence[Reader]) -> list[Reader]:
    """Store each tied tensor under one name in all checkpoints, where some repeat it or use another of its names."""
    groups: dict[str, frozenset[str]] = {}
    for tie in {tie for reader in readers for tie in reader.checkpoint.aliases.items()}:
        names = frozenset(tie).union(*(groups.get(name, ()) for name in tie))
        groups |= dict.fromkeys(names, names)
    owners = {owner for reader in readers for owner in reader.checkpoint.aliases.values()}
    found = list(readers)
    for names in sorted(set(groups.values()), key=min):
        found = [_tied(reader, names, max(names & owners)) for reader in found]
    return found


def _tied(reader: Reader, names: frozenset[str], owner: str) -> Reader:
    checkpoint = reader.checkpoint
    stored = [tensor for tensor in checkpoint.states.values() if tensor.name in names]
    is_untied = checkpoint.topic("model_config").get("tie_word_embeddings") is False and len(names) == 2
    if all(tensor.name == owner for tensor in stored) or is_untied or checkpoint.groups:
        return reader
    first, *copies = stored
    if not all(_has_same_bytes(reader, first, copy) for copy in copies):
        return reader
    states = {key: tensor for key, tensor in checkpoint.states.items() if tensor not in copies}
    aliases = {alias: its for alias, its in checkpoint.aliases.items() if alias not in names}
    view = SavedNames(View(replace(checkpoint, states=states, aliases=aliases), [reader]), {owner: first.name})
    return View(replace(view.checkpoint, aliases=aliases | dict.fromkeys(sorted(names - {owner}), owner)), [view])


def _has_same_bytes(reader: Reader, one: TensorState, other: TensorState) -> bool:
    if (one.state, one.dtype, one.shape) != (other.state, other.dtype, other.shape):
        return False
    return all(bytes(reader.read(*one.key, part)) == bytes(reader.read(*other.key, part)) for part in blocks(one))
