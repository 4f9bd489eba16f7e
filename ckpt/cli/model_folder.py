"""Prepares a checkpoint's index for a model folder: removes wrappers' prefixes, and names what was never saved. No I/O.

from_pretrained() gives random values to every tensor that it does not find under the model's own name.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final

from ..formats.configs import is_adapter
from ..universal.accounting import FROZEN, framework_of, framework_parts, some, with_note
from ..universal.declared_ties import architecture_of
from ..universal.model import Checkpoint
from ..universal.model_names import renamed, unwrapped
from ..universal.saved_names.choice import shapes_of
from ..universal.saved_names.releases import is_saved_form

_OUTER: Final = r"((module|_forward_module|_original_module)\.)*"
"""The attributes of DDP, DeepSpeed, AveragedModel and Lightning's wrappers. They count only if all names have them."""
_AVERAGED: Final = "n_averaged"
"""AveragedModel's own buffer."""
_PLAIN_CLASSES: Final = (
    r"\w+(ForCausalLM|LMHeadModel|ForMaskedLM|For(Sequence|Token)Classification|ForQuestionAnswering)"
    r"|\w*(T5|Bart)ForConditionalGeneration"
)
"""The classes of transformers that never hold a complete model in one attribute."""
_LAYER_COUNTS: Final = ("num_hidden_layers", "n_layer")
_LAYERS_MAX: Final = 1 << 12


def without_wrappers(checkpoint: Checkpoint) -> Checkpoint:
    """Return the checkpoint under the names of the model inside its wrappers, unless two names would become one."""
    names = [*shapes_of(checkpoint), *checkpoint.aliases]
    further = [str(model["prefix"]) for model in framework_parts(checkpoint, "models") if model.get("prefix")]
    models: dict[str, list[str]] = {}
    for name in names:
        models.setdefault(next(filter(name.startswith, further), ""), []).append(name)
    table: dict[str, str] = {}
    for model, own in models.items():
        inner = {name: unwrapped(name.removeprefix(model)) for name in own}
        wrapped = [name for name in inner.values() if name != _AVERAGED]
        prefix = ("" if model else _holder(checkpoint, wrapped)) or _outer_prefix(wrapped)
        table |= {name: model + bare.removeprefix(prefix) for name, bare in inner.items()}
    changed = [name for name in names if table[name] != name]
    if not changed or len(set(table.values())) < len(table):
        return checkpoint
    states = {key: tensor for key, tensor in checkpoint.states.items() if tensor.name != _AVERAGED}
    found = renamed(replace(checkpoint, states=states), lambda name: table.get(name, name))
    counter = f", and its counter {_AVERAGED} is left out" if _AVERAGED in names else ""
    return with_note(found, f"a wrapper's prefix is removed{counter}: {changed[0]} becomes {table[changed[0]]}")


def _outer_prefix(names: list[str]) -> str:
    common = os.path.commonprefix(names)  # noqa: RUF071 - these are not paths
    return match[0] if (match := re.match(_OUTER, common)) else ""


def _holder(checkpoint: Checkpoint, names: list[str]) -> str:
    """Return the attribute under which a LightningModule or the like holds the model of config.json, and no other."""
    config = checkpoint.topic("model_config")
    if (
        is_saved_form(checkpoint)
        or "auto_map" in config
        or not re.fullmatch(_PLAIN_CLASSES, architecture_of(checkpoint))
    ):
        return ""
    # These names start at the top of such a class. PEFT's own prefix is part of an adapter's names.
    anchor = rf"(model\.embed_tokens|lm_head|{re.escape(str(config.get('model_type')))}\.embeddings)\."
    matches = (re.match(rf"((?:[^.]+\.)*?)(base_model\.model\.)?{anchor}", name) for name in names)
    prefix = min((match[1] for match in matches if match), key=len, default="")
    return prefix if all(name.startswith(prefix) for name in names) else ""


def folder_notes(checkpoint: Checkpoint) -> Iterator[str]:
    """Describe the tensors that a loader of the folder would not find."""
    shapes = shapes_of(checkpoint)
    if is_adapter(checkpoint):
        return
    if not is_saved_form(checkpoint) and (held := _held_models(shapes)):
        options = " or ".join(f"--module {prefix.removesuffix('.')}" for prefix in held)
        yield f"a language model is inside another module; to export it alone for from_pretrained(), pass {options}"
    elif copies := _copies(shapes):
        yield f"the output also has a copy of the model; to export one alone, pass --module {' or '.join(copies)}"
    elif holder := _possible_holder(checkpoint, shapes):
        yield (
            f"all names begin with {holder}; if a wrapper such as a LightningModule holds the model under that name, "
            f"from_pretrained() needs an export with --module {holder}"
        )
    advice = "load the output over the model that the training started from"
    adapted = {name.partition(".lora_")[0] for name in shapes if ".lora_" in name and "base_model." in name}
    if checkpoint.topic("source").get(FROZEN) == "excluded":
        yield f"the source was saved without its frozen parameters, if the model has any; {advice}"
    elif adapted and not any(".base_layer." in name for name in shapes):
        yield f"the source has an adapter, but not the parameters of its base model; {advice}"
    elif lacking := list(_lacking(checkpoint, shapes)):
        yield f"the source has no parameters for {some(lacking)}, which config.json describes; {advice}"


def _copies(names: Collection[str]) -> list[str]:
    """Return the top-level modules that have the same tensors as another one, or as all the rest."""
    inner: dict[str, set[str]] = {}
    for name in names:
        top, _, rest = name.partition(".")
        if rest and rest != _AVERAGED:
            inner.setdefault(top, set()).add(rest.removeprefix("module."))
    copies = []
    for top, own in inner.items():
        others = {key: part for key, part in inner.items() if key != top}
        remainder = {f"{key}.{name}" for key, part in others.items() for name in part}
        is_layer = top.isdecimal() or not any("." in name for name in own)
        if not is_layer and (own == remainder or own in others.values()):
            copies.append(top)
    return copies


def _possible_holder(checkpoint: Checkpoint, names: Collection[str]) -> str:
    """Return the attribute that has all tensors, in a checkpoint of Lightning or with a config.json."""
    tops = {name.partition(".")[0] for name in (*names, *checkpoint.aliases) if "." in name}
    is_described = framework_of(checkpoint) == "lightning" or bool(checkpoint.topic("model_config"))
    return tops.pop() if len(tops) == 1 and is_described and not is_saved_form(checkpoint) else ""


def _held_models(names: Collection[str]) -> list[str]:
    """Return the prefixes of the language models in a checkpoint whose own names are not those of one."""
    ends = ("model.embed_tokens.weight", "transformer.wte.weight", "bert.embeddings.word_embeddings.weight")
    prefixes = {name.removesuffix(end) for name in names for end in ends if f".{name}".endswith(f".{end}")}
    own = ("", "language_model.", "base_model.model.")
    return [] if prefixes.intersection(own) else sorted(prefix.removesuffix("base_model.model.") for prefix in prefixes)


def _lacking(checkpoint: Checkpoint, shapes: dict[str, tuple[int, ...]]) -> Iterator[str]:
    """Yield the parts of a model that a script has filtered out of its state dict, as far as the config shows."""
    config = checkpoint.topic("model_config")
    if is_saved_form(checkpoint):
        return
    if "vocab_size" in config and not any("emb" in name or "wte" in name or "shared" in name for name in shapes):
        yield "the embedding"
    count = next((config[key] for key in _LAYER_COUNTS if type(config.get(key)) is int), 0)
    numbers = {part for name in shapes for part in name.split(".") if part.isdecimal()}
    if "num_hidden_groups" not in config:  # ALBERT's layers share their parameters.
        yield from (f"layer {index}" for index in range(min(count, _LAYERS_MAX)) if str(index) not in numbers)
