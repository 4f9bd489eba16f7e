"""The saved names of common model families, for checkpoints that do not record their own. No I/O."""

import re
from dataclasses import dataclass
from typing import Any, Final

from ..model import Checkpoint


@dataclass(frozen=True, slots=True)
class Convention:
    """How one family's names in memory become its saved names."""

    model_types: str = ""
    """The types that are exported this way. Any other follows it only to match another checkpoint."""
    experts: tuple[str, ...] = ()
    """The names of each expert's gate, up and down projections."""
    renamings: tuple[tuple[str, str], ...] = ()

    def table(self, checkpoint: Checkpoint) -> dict[str, Any]:
        """Return the recipes for the checkpoint's tensors, as view.py defines them."""
        shapes = {name: tensor.shape for (name, state), tensor in checkpoint.states.items() if state in _VALUES}
        found: dict[str, Any] = {}
        for own in (*shapes, *checkpoint.aliases):
            name = own
            for pattern, replacement in self.renamings:
                name = re.sub(pattern, replacement, name)
            found |= self._experts(own, name, shapes) or ({name: own} if name != own else {})
        return found

    def _experts(self, own: str, name: str, shapes: dict[str, tuple[int, ...]]) -> dict[str, Any]:
        module, _, part = own.rpartition(".")
        shape = shapes.get(own, ())
        is_quantized = f"{own}_scale_inv" in shapes
        if not (self.experts and module.endswith(".experts") and len(shape) == 3) or is_quantized:
            return {}
        gate, up, down = (f"{name.rpartition('.')[0]}.*.{word}.weight" for word in self.experts)
        width = shape[1] // 2
        recipes: dict[str, dict[str, Any]] = {
            "gate_up_proj": {gate: ["slice", own, 1, 0, width], up: ["slice", own, 1, width, shape[1]]},
            "up_proj": {up: own},
            "down_proj": {down: own},
        }
        return {saved: ["unstack", recipe, 0] for saved, recipe in recipes.get(part, {}).items()}


_VALUES: Final = ("weight", "buffer", "fp32")
_NAMED: Final = ("gate_proj", "up_proj", "down_proj")
_NUMBERED: Final = ("w1", "w3", "w2")
_SPARSE: Final = (r"\.mlp\.", ".block_sparse_moe.")
_LLAVA: Final = (
    (r"^model\.language_model\.", "language_model.model."),
    (r"^lm_head\.", "language_model.lm_head."),
    (r"^model\.(?=vision_|audio_|image_|multi_modal_)", ""),
)
CONVENTIONS: Final = (
    Convention(
        "afmoe deepseek_v2 deepseek_v3 dots1 flex_olmo glm4_moe glm4_moe_lite hunyuan_v1_moe jamba olmoe qwen2_moe "
        "qwen3_moe qwen3_next solar_open",
        _NAMED,
    ),
    Convention("lfm2_moe", _NUMBERED),
    Convention("minimax minimax_m2 mixtral", _NUMBERED, (_SPARSE,)),
    Convention("phimoe", _NUMBERED, (_SPARSE, (r"\.router\.weight", ".gate.weight"))),
    Convention(experts=_NAMED, renamings=((r"^model\.", "backbone."),)),
    Convention(renamings=_LLAVA),
    Convention(renamings=(*_LLAVA, (r"^vision_tower\.(?!vision_model)", "vision_tower.vision_model."))),
    Convention(renamings=((r"^model\.visual\.", "visual."), (r"^model\.language_model\.", "model."))),
)
