"""Presents a transformers model under the names of its state_dict(), which every loader but from_pretrained() needs.

This is the inverse of conventions.py, for folders of save_pretrained() and for DeepSpeed's AutoEP. Reads no tensor.

Invariant: a checkpoint that already has those names keeps them, and so does one whose optimizer uses its own names.
"""

import contextlib
import re
from collections.abc import Iterable
from dataclasses import replace
from typing import Any, Final

from ..accounting import AUTOEP, SAVED_NAMES
from ..declared_ties import architecture_of, with_declared_ties
from ..errors import MappingError
from ..model import Checkpoint
from ..read import Reader
from ..view import View
from .choice import as_saved, shapes_of
from .conventions import CONVENTIONS
from .library_tables import CONVERTED_TYPES, RELEASE, model_types_of
from .releases import current_name, is_saved_form
from .view import SavedNames

Renamings = tuple[tuple[str, str], ...]
_FUSED: Final = (
    *(kind for convention in CONVENTIONS if convention.experts for kind in convention.model_types.split()),
    *("cohere2_moe", "deepseek_v32", "glm4v_moe", "glm_moe_dsa", "nemotron_h", "qwen3_5_moe", "qwen3_5_moe_text"),
)
"""The model types that stack their experts in memory."""
_EXPERT: Final = re.compile(r"(.*\.experts)\.(\d+)\.(gate_proj|up_proj|down_proj|w1|w2|w3)\.weight")
_PARTS: Final = {"w1": "gate_proj", "w2": "down_proj", "w3": "up_proj"}
_SPARSE: Final = (r"\.block_sparse_moe\.", ".mlp.")
_ATTENTION: Final = (
    (r"attention\.attention\.(?=query|key|value)(\w)\w+", r"attention.\1_proj"),
    (r"attention\.output\.dense", "attention.o_proj"),
)
_BARE_VISION: Final = (r"vision_tower\.vision_model\.", "vision_tower.")
FAMILIES: Final[dict[str, Renamings]] = {
    " ".join(_FUSED): (),
    "minimax minimax_m2 mixtral": (_SPARSE,),
    "phimoe": (_SPARSE, (r"\.gate\.weight", ".router.weight")),
    "nemotron_h": ((r"^backbone\.", "model."), (r"^model\.embedding\.", "model.embeddings.")),
    "granitemoe granitemoehybrid granitemoeshared": (
        (r"(?<=block_sparse_moe\.)input_linear\.weight", "experts.gate_up_proj"),
        (r"(?<=block_sparse_moe\.)output_linear\.weight", "experts.down_proj"),
        (r"\.router\.layer\.", ".router."),
    ),
    "qwen3_5_moe_text": ((r"^model\.language_model\.", "model."),),
    "gpt_neox": ((r"^embed_out\.", "lm_head."),),
    "deit ijepa vit": (
        *_ATTENTION,
        (r"encoder\.layer\.", "layers."),
        (r"intermediate\.dense", "mlp.fc1"),
        (r"output\.dense", "mlp.fc2"),
    ),
}
GENERATING_FAMILIES: Final[dict[str, Renamings]] = {
    "aya_vision gemma3 got_ocr2 internvl llava llava_next llava_next_video llava_onevision mistral3 paligemma "
    "qwen2_audio vipllava voxtral": (
        (r"^language_model\.lm_head\.", "lm_head."),
        (r"^language_model\.model\.", "model.language_model."),
        (r"^(?=vision_tower|audio_tower|image_newline|multi_modal_projector)", "model."),
        _BARE_VISION,
    ),
    "qwen2_vl qwen2_5_vl": (
        (r"^model\.(?!language_model|visual)", "model.language_model."),
        (r"^visual", "model.visual"),
    ),
}
"""These apply only to the class ...ForConditionalGeneration."""
_SINCE: Final[dict[object, tuple[int, ...]]] = {
    "afmoe": (5, 4),
    _BARE_VISION: (5, 6),
    **dict.fromkeys(("deit", "ijepa", "vit"), (5, 9)),
    **dict.fromkeys(("qwen2_audio", "voxtral"), (5, 10)),
    **dict.fromkeys(("granitemoe", "granitemoehybrid", "granitemoeshared"), (5, 13)),
    "gpt_neox": (5, 14),
}
"""The first release with a renaming or a type's names. The others came with 5.0, or with 4.52 if generating."""
_CONVERTED: Final = (((5, 0), CONVERTED_TYPES), ((4, 52), "aria colpali emu3 fuyu mllama shieldgemma2 video_llava"))
"""From a release on, the types whose names in memory may differ from the saved ones."""
_BASE_PREFIXES: Final = {
    "GPT2LMHeadModel": "transformer.",
    "BloomForCausalLM": "transformer.",
    "OPTForCausalLM": "model.",
}
"""The classes whose published files were saved from the base model."""
_AUTOEP_TYPES: Final = ("deepseek_v2", "deepseek_v3", "mixtral", "qwen3_moe")


def as_state_dict(reader: Reader, version: str = RELEASE) -> tuple[Reader, bool]:
    """Return the model under the names of state_dict() in a release, as far as they are known, and whether they are."""
    if not is_saved_form(reader.checkpoint):
        return reader, True
    config = reader.checkpoint.topic("model_config")
    kind = config["model_type"]
    release = _release_of(version)
    if release < (5, 0) and not reader.checkpoint.groups:  # A later release may have saved the experts stacked.
        reader = as_saved(reader)
    checkpoint = reader.checkpoint
    is_generating = architecture_of(checkpoint).endswith("ForConditionalGeneration")
    families = FAMILIES | (GENERATING_FAMILIES if is_generating else {})
    matching = [renamings for kinds, renamings in families.items() if kind in kinds.split()]
    converted = next((kinds for since, kinds in _CONVERTED if release >= since), "")
    is_known = bool(matching) or model_types_of(config).isdisjoint(converted.split())
    is_generating = is_generating and any(kind in kinds.split() for kinds in GENERATING_FAMILIES)
    is_changed = release >= _SINCE.get(kind, (4, 52) if is_generating else (5, 0))
    renamings = [rule for rules in matching for rule in rules if is_changed and release >= _SINCE.get(rule, ())]
    if any(_BARE_VISION in rules for rules in matching) and release < _SINCE[_BARE_VISION]:
        # A later release may have saved the tower without that prefix, which only some towers have.
        is_known = all(".vision_model." in name for name in shapes_of(checkpoint) if "vision_tower." in name)
    table = _table(checkpoint, renamings, is_fused=is_changed and kind in _FUSED)
    if not table or any(_EXPERT.fullmatch(name) for group in checkpoint.groups for name in group.params):
        return reader, is_known
    if "quantization_config" not in config or all(isinstance(recipe, str) for recipe in table.values()):
        with contextlib.suppress(MappingError):
            return _renamed(reader, table), is_known
    return reader, False


def _release_of(version: str) -> tuple[int, ...]:
    """A major version alone stands for its last release."""
    return (*(int(number) for number in re.findall(r"\d{1,9}", version)), 999, 999)[:2]


def _table(checkpoint: Checkpoint, renamings: list[tuple[str, str]], *, is_fused: bool) -> dict[str, Any]:
    shapes = shapes_of(checkpoint)
    prefix = _BASE_PREFIXES.get(architecture_of(checkpoint), "")
    if not any(name.startswith(prefix) for name in shapes):
        renamings = [*renamings, (r"^(?!lm_head\.)", prefix)]
    table: dict[str, Any] = {}
    experts: dict[tuple[str, str], dict[int, Any]] = {}
    for own in (*shapes, *checkpoint.aliases):
        name = _substituted(current_name(own), renamings)
        if is_fused and own in shapes and (match := _EXPERT.fullmatch(name)):
            rows = experts.setdefault((match[1], _PARTS.get(match[3], match[3])), {})
            rows[int(match[2])] = ["reshape", own, [1, *shapes[own]]]
        elif name != own:
            table[name] = own
    # A gap in the numbers gives an invalid recipe.
    stacks = {key: ["concat", [rows.get(index) for index in range(len(rows))], 0] for key, rows in experts.items()}
    for (module, part), stack in stacks.items():
        if part == "gate_proj":
            table[f"{module}.gate_up_proj"] = ["concat", [stack, stacks.get((module, "up_proj"))], 1]
        elif part == "down_proj" or (module, "gate_proj") not in stacks:
            table[f"{module}.{part}"] = stack
    return table


def _substituted(name: str, renamings: Iterable[tuple[str, str]]) -> str:
    for pattern, replacement in renamings:
        name = re.sub(pattern, replacement, name)
    return name


def without_autoep(reader: Reader) -> Reader:
    """Return the model that AutoEP was given, if config.json shows which that is, and otherwise `reader` itself."""
    checkpoint = reader.checkpoint
    blocks = checkpoint.topic("source").get(AUTOEP)
    if not blocks or checkpoint.topic("model_config").get("model_type") not in _AUTOEP_TYPES:
        return reader
    table: dict[str, Any] = {}
    for block in blocks:
        table[f"{block}experts.gate_up_proj"] = ["concat", [f"{block}experts.w1", f"{block}experts.w3"], 1]
        table[f"{block}experts.down_proj"] = f"{block}experts.w2"
        table[f"{block}gate.weight"] = f"{block}router.gate.weight"
        table[f"{block}gate.e_score_correction_bias"] = f"{block}router.e_score_correction_bias"
    routers = tuple(f"{block}router." for block in blocks)
    aliases = {alias: owner for alias, owner in checkpoint.aliases.items() if not owner.startswith(routers)}
    return _renamed(View(replace(checkpoint, aliases=aliases), [reader]), table)


def _renamed(reader: Reader, table: dict[str, Any]) -> Reader:
    view = SavedNames(reader, table)
    source = {key: value for key, value in view.checkpoint.topic("source").items() if key not in (SAVED_NAMES, AUTOEP)}
    checkpoint = replace(view.checkpoint, metadata={**view.checkpoint.metadata, "source": source})
    return View(with_declared_ties(checkpoint), [view])
