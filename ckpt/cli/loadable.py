"""Decides whether transformers or PEFT would load the right model from a folder.

Every command that writes such a folder passes it through as_folder(), in transfer.run(). A result that would load with
wrong values is refused, and --allow-lossy does not override that.
"""

import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any, Final

from ..formats.configs import GENERATION_CONFIG, MODEL_CONFIG, adapter_config, is_adapter, is_peft_model, model_config
from ..formats.frameworks.adapters import AdapterView
from ..universal.accounting import AUTOEP, MISREAD, SAVED_NAMES, some
from ..universal.declared_ties import architecture_of, lacks_tied_head
from ..universal.errors import LossyError, UsageError
from ..universal.model import Checkpoint
from ..universal.read import Reader
from ..universal.saved_names.choice import as_saved, shapes_of
from ..universal.saved_names.in_memory import as_state_dict, without_autoep
from ..universal.saved_names.releases import is_saved_form, loading_release, obsolete_names
from ..universal.view import View
from .console import Console
from .loader import is_in_doubt, verdict_on

_TIED_BY_LOADER: Final = ("holdfast", "hf", "peft", "trainer")
_GENERATES: Final = r"\w+(ForCausalLM|LMHeadModel|ForConditionalGeneration)"
_WRAPPED_BY_PEFT: Final = r"\.(base_layer|original_module)\."
_NO_CONFIG: Final = "the checkpoint does not record adapter_config.json (rank, alpha, target modules)"
_ADVICE: Final = "load the weights of `--to torch` into the model with load_state_dict(), then call save_pretrained()"


def as_folder(reader: Reader, kind: str, options: Mapping[str, Any], console: Console, *, rename: bool) -> Reader:
    """Return what to write as "hf" or "peft": for the latter, only the adapter. Raises UsageError or LossyError.

    With `rename`, a model gets the names that save_pretrained() writes, and the loader must find all of its weights.
    """
    checkpoint = reader.checkpoint
    config, peft_model = adapter_config(checkpoint), is_peft_model(checkpoint)
    adapted = peft_model or any(re.search(_WRAPPED_BY_PEFT, name) for name, _ in checkpoint.states)
    if (kind == "peft" or is_adapter(checkpoint)) and "file_bytes" in options:
        raise UsageError("a shard size has no effect: PEFT loads an adapter from one file", next="remove the option")
    if is_adapter(checkpoint):
        return reader
    if kind == "peft" and config is None:
        raise UsageError(f"cannot write a PEFT adapter: {_NO_CONFIG}", **({"next": _ADVICE} if adapted else {}))
    if kind == "peft":
        view = AdapterView(reader)
        for note in view.notes:
            console.note(note)
        return view
    if rename and peft_model and config is not None:
        raise UsageError("no loader takes a complete PeftModel as a folder", next="pass --to peft, or else --to torch")
    if rename and not adapted:
        reader = as_saved(reader)
    if example := reader.checkpoint.topic(MISREAD).get("example"):
        message = f"from_pretrained() would convert tensors such as {example}, which only transformers can prepare"
        raise UsageError(message, next=_ADVICE)
    if adapted and architecture_of(checkpoint):
        message = f"from_pretrained() would give the model's adapted layers random weights, and {_NO_CONFIG}"
        raise UsageError(message, next=_ADVICE)
    if rename and not adapted and is_in_doubt(checkpoint):
        _check_with_loader(reader.checkpoint, console)
    for note in _notes(checkpoint, reader.checkpoint, adapted=adapted):
        console.note(note)
    return reader


def _notes(checkpoint: Checkpoint, output: Checkpoint, *, adapted: bool) -> Iterator[str]:
    if output.topic(SAVED_NAMES):
        yield "the output has the names of state_dict(); from_pretrained() loads them, but other loaders may not"
    if adapted:
        why = (
            f"because {_NO_CONFIG}; {_ADVICE}"
            if adapter_config(checkpoint) is None
            else "so only load_state_dict() loads it; see --to peft"
        )
        yield f"the output is the complete PeftModel, not an adapter folder, {why}"
    elif missing := _missing_config(checkpoint):
        yield missing


def _check_with_loader(checkpoint: Checkpoint, console: Console) -> None:
    verdict = verdict_on(checkpoint, shapes_of(checkpoint))
    if verdict.unchecked:
        console.note(f"the output is not checked against from_pretrained(), because {verdict.unchecked}")
    if verdict.unloaded:
        raise LossyError(
            f"from_pretrained() would not load {some(verdict.unloaded)}: the source has no such names and shapes",
            next=f"check that {MODEL_CONFIG} is this model's, choose the model with `export --module`, or {_ADVICE}",
        )


def under_loaders_names(reader: Reader, kind: str, console: Console, *, release: str | None = None) -> Reader:
    """Undo the renamings of AutoEP and of save_pretrained(), unless the target's loader does that itself.

    `release` is the version of transformers whose names the user has asked for.
    """
    has_autoep = bool(reader.checkpoint.topic("source").get(AUTOEP))
    if kind == "holdfast" or (has_autoep and kind.startswith("deepspeed")):
        return reader
    reader = without_autoep(reader)
    if reader.checkpoint.topic("source").get(AUTOEP):
        console.note(
            "the experts and routers keep AutoEP's names, which transformers does not load; for Qwen3-MoE, Mixtral and "
            "DeepSeek, put the model's config.json into the checkpoint's folder, and otherwise use --layout"
        )
    if kind in _TIED_BY_LOADER:
        return reader
    if not is_saved_form(reader.checkpoint):
        if release:
            raise UsageError("--transformers has no effect: the source is not a folder of save_pretrained()")
        return reader
    version, why = loading_release(reader.checkpoint, release)
    reader, is_known = as_state_dict(reader, version)
    if is_known:
        console.note(f"the tensors have the names of transformers {version} ({why}); --transformers chooses another")
    else:
        console.note(
            "the output keeps the names of save_pretrained(), which may differ from those of this model's state_dict() "
            f"in transformers {version} ({why}); to get those, convert a folder of "
            "save_pretrained(save_original_format=False)"
        )
    return _without_obsolete(reader, console)


def _without_obsolete(reader: Reader, console: Console) -> Reader:
    """A job's own checkpoint keeps them, because the release that it resumes with has saved them."""
    checkpoint = reader.checkpoint
    names = set() if checkpoint.groups else obsolete_names(checkpoint)
    if not names:
        return reader
    console.note(f"tensors that transformers no longer uses are left out: {some(sorted(names))}")
    states = {key: tensor for key, tensor in checkpoint.states.items() if tensor.name not in names}
    return View(replace(checkpoint, states=states), [reader])


def unnamed_ties(checkpoint: Checkpoint, kind: str) -> Iterator[str]:
    """Describe a tie that the target's loader needs by name, and that only transformers could restore."""
    if kind not in _TIED_BY_LOADER and lacks_tied_head(checkpoint):
        yield (
            f"the output layer is left out: config.json ties it to the embedding, but its name in "
            f"{architecture_of(checkpoint)} is not known (load the result non-strictly, and call tie_weights())"
        )


def _missing_config(checkpoint: Checkpoint) -> str | None:
    """Describe a file that from_pretrained() needs, and that the user must add to the output."""
    if model_config(checkpoint) is None and MODEL_CONFIG not in checkpoint.opaque:
        if not checkpoint.topic("source").get("framework"):  # A job records it for any model of transformers.
            return None
        return f"the checkpoint has no {MODEL_CONFIG}; for from_pretrained(), copy the model's into the output"
    recorded = "generation_config" in checkpoint.metadata or GENERATION_CONFIG in checkpoint.opaque
    if recorded or not re.fullmatch(_GENERATES, architecture_of(checkpoint)):
        return None
    return (
        f"the checkpoint does not record {GENERATION_CONFIG} (stop tokens, sampling settings); "
        "copy it from the original model"
    )
