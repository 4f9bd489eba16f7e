"""Prepares a checkpoint's index for a model folder: removes wrappers' prefixes, and names what was never saved.

from_pretrained() gives random values to every tensor that it does not find under the model's own name.
"""

import os
import re
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import replace
from typing import Final

from ..formats.configs import adapter_facts, is_adapter, is_peft_model
from ..formats.frameworks.adapters import with_trained_names
from ..universal.accounting import (
    ADAPTER,
    BASE_DIGESTS,
    CONFIGS,
    FROZEN,
    HELD_MODELS,
    framework_of,
    framework_parts,
    with_note,
)
from ..universal.declared_ties import architecture_of
from ..universal.errors import CorruptError
from ..universal.model import Checkpoint
from ..universal.model_names import renamed, unwrapped
from ..universal.saved_names.choice import shapes_of
from ..universal.saved_names.releases import is_saved_form
from .loader import Shapes, Verdict, is_in_doubt, verdict_on
from .modules import AVERAGED_COUNT, WHOLE

_OUTER: Final = r"((module|_forward_module|_original_module)\.)*"
"""The attributes of DDP, DeepSpeed, AveragedModel and Lightning's wrappers. They count only if all names have them."""
_CHOSEN: Final = "chosen_module"
"""Key of the topic `source`: the value of --module, which any further choice must begin with."""
_PLAIN_CLASSES: Final = (
    r"\w+(ForCausalLM|LMHeadModel|ForMaskedLM|For(Sequence|Token)Classification|ForQuestionAnswering)"
    r"|\w*(T5|Bart)ForConditionalGeneration"
)
"""The classes of transformers that never hold a complete model in one attribute."""


def without_wrappers(checkpoint: Checkpoint) -> Checkpoint:
    """Return the checkpoint under the names of the model inside its wrappers, unless two names would become one."""
    return _without_prefix(_sole_held_model(checkpoint))


def with_config_of(chosen: Checkpoint, source: Checkpoint, module: str) -> Checkpoint:
    """Describe what --module has chosen: by the job's record of that model, or else as a possible part of the model."""
    if module != WHOLE:
        chosen = replace(chosen, metadata={**chosen.metadata, "source": {**chosen.topic("source"), _CHOSEN: module}})
    held = source.topic(HELD_MODELS)
    if held and shapes_of(chosen).keys() <= {*shapes_of(source), *source.aliases}:  # The wrapper, or a copy of it.
        return chosen
    if paths := [path for path in held if f".{module}".endswith(f".{path}")]:
        return _described(chosen, with_trained_names(source), max(paths, key=len))
    is_described = bool(held) or "model_config" in chosen.metadata
    return replace(chosen, metadata={**chosen.metadata, HELD_MODELS: {}}) if is_described else chosen


def _described(model: Checkpoint, wrapper: Checkpoint, path: str) -> Checkpoint:
    """Give a model the topics that its wrapper has for it. An adapter's base is recorded under the wrapper's names."""
    if not isinstance(own := wrapper.topic(HELD_MODELS)[path], dict):
        raise CorruptError("the description of a model cannot be read", topic=HELD_MODELS)
    topics = {topic: own[topic] for topic in CONFIGS if topic in own}
    facts = adapter_facts(wrapper) if isinstance(topics.get(ADAPTER), dict) else {}
    for key in facts.keys() & {"trained", BASE_DIGESTS}:
        inner = {name.removeprefix(f"{path}."): name for name in facts[key] if name.startswith(f"{path}.")}
        value = [*inner] if key == "trained" else {name: facts[key][outer] for name, outer in inner.items()}
        topics[ADAPTER] = {**topics[ADAPTER], key: value}
    others = {topic: value for topic, value in model.metadata.items() if topic not in CONFIGS}
    return replace(model, metadata=others | topics)


def _sole_held_model(checkpoint: Checkpoint) -> Checkpoint:
    """Return a job's wrapper as the model that it holds, unless it has further parameters. Its own buffers stay."""
    if len(held := checkpoint.topic(HELD_MODELS)) != 1:
        return checkpoint
    [path] = held
    prefix = f"{path}."
    names = [*shapes_of(checkpoint), *checkpoint.aliases]
    outside = {name for name in names if not unwrapped(name).startswith(prefix)}
    # A wrapper may also refer to a part of its model.
    owners = {checkpoint.aliases.get(name, name) for name in outside} & outside
    if any(tensor.name in owners and tensor.role in ("param", "frozen") for tensor in checkpoint.states.values()):
        return checkpoint
    table = {name: unwrapped(name).removeprefix(prefix) for name in names}
    if len(outside) == len(names) or len(set(table.values())) < len(table):
        return checkpoint
    found = _described(renamed(checkpoint, lambda name: table.get(name, name)), checkpoint, path)
    return with_note(found, f"a wrapper's prefix is removed: the model is its attribute {path}")


def _without_prefix(checkpoint: Checkpoint) -> Checkpoint:
    shapes = shapes_of(checkpoint)
    names = [*shapes, *checkpoint.aliases]
    further = [str(model["prefix"]) for model in framework_parts(checkpoint, "models") if model.get("prefix")]
    models: dict[str, list[str]] = {}
    for name in names:
        models.setdefault(next(filter(name.startswith, further), ""), []).append(name)
    table: dict[str, str] = {}
    for model, own in models.items():
        inner = {name: unwrapped(name.removeprefix(model)) for name in own}
        wrapped = [name for name in inner.values() if name != AVERAGED_COUNT]
        prefix = ("" if model else _holder(checkpoint, wrapped)) or _outer_prefix(wrapped)
        if not model and is_in_doubt(checkpoint):
            prefix = _loaders_prefix(checkpoint, {inner[name]: shapes[name] for name in own if name in shapes}, prefix)
        table |= {name: model + bare.removeprefix(prefix) for name, bare in inner.items()}
    changed = [name for name in names if table[name] != name]
    if not changed or len(set(table.values())) < len(table):
        return checkpoint
    states = {key: tensor for key, tensor in checkpoint.states.items() if tensor.name != AVERAGED_COUNT}
    found = renamed(replace(checkpoint, states=states), lambda name: table.get(name, name))
    counter = f", and its counter {AVERAGED_COUNT} is left out" if AVERAGED_COUNT in names else ""
    return with_note(found, f"a wrapper's prefix is removed{counter}: {changed[0]} becomes {table[changed[0]]}")


def _outer_prefix(names: list[str]) -> str:
    common = os.path.commonprefix(names)  # noqa: RUF071 - these are not paths
    return match[0] if (match := re.match(_OUTER, common)) else ""


def _loaders_prefix(checkpoint: Checkpoint, shapes: Shapes, known: str) -> str:
    """Return the shortest common prefix from `known` on without which the loader finds the model, or else `known`."""
    common = os.path.commonprefix([name for name in shapes if name != AVERAGED_COUNT])  # noqa: RUF071 - these are not paths
    prefixes = [common[: dot.end()] for dot in re.finditer(r"\.", common) if dot.end() > len(known)]
    if not prefixes or is_peft_model(checkpoint):
        return known
    for prefix in (known, *prefixes):
        if verdict_on(checkpoint, {name.removeprefix(prefix): shape for name, shape in shapes.items()}) == Verdict():
            return prefix
    return known


def _holder(checkpoint: Checkpoint, names: list[str]) -> str:
    """Return the attribute under which a LightningModule or the like holds the model of config.json, and no other.

    It knows only common models, but needs no transformers.
    """
    config = checkpoint.topic("model_config")
    if not config and framework_of(checkpoint) == "lightning":  # Its files never have a config.json.
        return next((held for held in _held_models(names) if all(name.startswith(held) for name in names)), "")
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
    option = f"--module {chosen}." if (chosen := checkpoint.topic("source").get(_CHOSEN)) else "--module "
    if held := sorted(checkpoint.topic(HELD_MODELS)) or ([] if is_saved_form(checkpoint) else _held_models(shapes)):
        options = " or ".join(option + prefix.removesuffix(".") for prefix in held)
        yield f"the model is inside another module; to export it alone for from_pretrained(), pass {options}"
    elif copies := _copies(shapes):
        options = " or ".join(option + copy for copy in copies)
        yield f"the output also has a copy of the model; to export one alone, pass {options}"
    elif holder := _possible_holder(checkpoint, shapes):
        yield (
            f"all names begin with {holder}; if a wrapper such as a LightningModule holds the model under that name, "
            f"from_pretrained() needs an export with {option}{holder}"
        )
    advice = "load the output over the model that the training started from"
    if _may_lack_frozen(checkpoint):
        yield f"DeepSpeed does not record exclude_frozen_parameters below ZeRO-2; if the job has passed it, {advice}"
    adapted = {name.partition(".lora_")[0] for name in shapes if ".lora_" in name and "base_model." in name}
    if checkpoint.topic("source").get(FROZEN) == "excluded":
        yield f"the source was saved without its frozen parameters, if the model has any; {advice}"
    elif adapted and not any(".base_layer." in name for name in shapes):
        yield f"the source has an adapter, but not the parameters of its base model; {advice}"


def _copies(names: Collection[str]) -> list[str]:
    """Return the top-level modules that have the same tensors as another one, or as all the rest."""
    inner: dict[str, set[str]] = {}
    for name in names:
        top, _, rest = name.partition(".")
        if rest and rest != AVERAGED_COUNT:
            inner.setdefault(top, set()).add(rest.removeprefix("module."))
    alike = Counter(map(frozenset, inner.values()))
    total = sum(map(len, inner.values()))

    def is_copy(top: str, own: set[str]) -> bool:
        if top.isdecimal() or not any("." in name for name in own):  # It is a layer.
            return False
        rest = (f"{key}.{name}" for key, part in inner.items() if key != top for name in part)
        return alike[frozenset(own)] > 1 or (2 * len(own) == total and own == set(rest))

    return [top for top, own in inner.items() if is_copy(top, own)]


def _may_lack_frozen(checkpoint: Checkpoint) -> bool:
    """Whether neither DeepSpeed's files nor a config.json show if frozen parameters were excluded."""
    source = checkpoint.topic("source")
    if source.get("framework") != "deepspeed" or source.get("stage") not in (0, 1) or FROZEN in source:
        return False
    return not (checkpoint.topic("model_config") or any(one.role == "frozen" for one in checkpoint.states.values()))


def _possible_holder(checkpoint: Checkpoint, names: Collection[str]) -> str:
    """Return the attribute that has all tensors, in a checkpoint of Lightning or with a doubtful config.json."""
    tops = {name.partition(".")[0] for name in (*names, *checkpoint.aliases) if "." in name}
    is_described = framework_of(checkpoint) == "lightning" or is_in_doubt(checkpoint)
    return tops.pop() if len(tops) == 1 and is_described else ""


def _held_models(names: Collection[str]) -> list[str]:
    """Return the prefixes of the language models in a checkpoint whose own names are not those of one."""
    ends = ("model.embed_tokens.weight", "transformer.wte.weight", "bert.embeddings.word_embeddings.weight")
    prefixes = {name.removesuffix(end) for name in names for end in ends if f".{name}".endswith(f".{end}")}
    own = ("", "language_model.", "base_model.model.")
    return [] if prefixes.intersection(own) else sorted(prefix.removesuffix("base_model.model.") for prefix in prefixes)
