"""Tiny versions of transformers' causal and image-text models, with padded, packed and image batches for them.

No processor can be built offline, so the forms of images that processors give are tried until the model accepts one.
"""

import inspect
import re
import warnings
from contextlib import suppress

import torch
import transformers
from torch.utils.data import default_collate
from transformers.models.auto import modeling_auto

from support import zoo
from support.small_configs import SMALL

CAUSAL = modeling_auto.MODEL_FOR_CAUSAL_LM_MAPPING_NAMES
IMAGE_TEXT = modeling_auto.MODEL_FOR_IMAGE_TEXT_TO_TEXT_MAPPING_NAMES
PARAMETERS_MAX = 12_000_000
IMAGE_TOKEN = zoo.VOCABULARY
SIDE = 16
PATCH = 4
_SIZES = {
    32: """out_hidden_size projection_dim projector_hidden_size text_hidden_size output_channels encoder_hidden_size
        image_text_hidden_size decoder_hidden_size output_dim output_proj_dims projection_hidden_size hidden_dim
        projector_input_dim projector_output_dim vision_hidden_size mm_embed_dim projection_hidden_dim
        adapter_out_dim position_embedding_size image_token_embed_dim base_channels latent_channels num_embeddings""",
    48: "mlp_dim projection_intermediate_size dense_intermediate_size shared_experts_intermediate_size",
    2: "depth num_global_layers resampler_depth resampler_n_heads num_attention_groups",
    4: "num_query_tokens resampler_n_latents latent_query_num mm_tokens_per_image",
    8: "hidden_size_per_layer_input",
    16: "d_kv global_head_dim swa_head_dim resampler_head_dim num_position_embeddings",
    0: "num_kv_shared_layers",
}
_SETTINGS = {
    **SMALL,
    **{name: size for size, names in _SIZES.items() for name in names.split()},
    **dict.fromkeys(("vocab_size", "vocab_size_per_layer_input"), 96),
    **dict.fromkeys(("image_token_id", "image_token_index"), IMAGE_TOKEN),
    "image_size": SIDE,
    "patch_size": PATCH,
    "deepstack_visual_indexes": [0],
    "fullatt_block_indexes": [1],
    "cross_attention_layers": [1],
    "intermediate_layers_indices": [0],
    "vision_output_dim": 64,
    "pooling_kernel_size": 2,
    "projector_patch_to_query_dict": {16: 4},
    "image_grid_pinpoints": [[SIDE, SIDE], [SIDE, 2 * SIDE]],
}
_NOISE = re.compile(r".*(dropout|pdrop|jitter_noise|drop_path_rate|dropout_prob|dropout_rate|layerdrop|_drop)")


def _settings(default):
    """The arguments of a small configuration like `default`, and of each of its components."""
    values = default.to_dict()
    found = {name: value for name, value in _SETTINGS.items() if name in values}
    by_layer = [name for name in found if isinstance(values[name], (list, tuple)) and isinstance(found[name], int)]
    found |= {name: [found[name]] * len(values[name]) for name in by_layer}
    found |= {name: 0.0 for name, value in values.items() if _NOISE.fullmatch(name) and isinstance(value, float)}
    special = [name for name in values if re.search("_token_(id|index)$", name) and name not in found]
    found |= {name: 64 + at for at, name in enumerate(special) if isinstance(values[name], int) and values[name] > 60}
    if "kv_lora_rank" in values and "head_dim" in values:
        found["head_dim"] = SMALL["qk_rope_head_dim"]
    if isinstance(rope := values.get("rope_parameters"), dict) and "rope_theta" in rope and "vocab_size" in values:
        found |= _multimodal_rope(default, rope)
    for name, kind in default.sub_configs.items():
        component = getattr(default, name, None)
        if component is None and name == "vision_config" and kind is not transformers.AutoConfig:
            component = kind()
        if component is not None:
            found[name] = type(component)(**_settings(component))
    return found


def _multimodal_rope(default, rope):
    """Models with positions in three dims divide the rotary dims among them."""
    module = inspect.getmodule(type(default)).__name__.replace("configuration_", "modeling_")
    with suppress(ImportError):
        if "mrope_section" in inspect.getsource(__import__(module, fromlist=["_"])):
            pairs = int(8 * rope.get("partial_rotary_factor", 1.0))
            return {"rope_parameters": {**rope, "mrope_section": [pairs // 3, pairs // 3, pairs - pairs // 3 * 2]}}
    return {}


def tiny(kind, *, images=False):
    """A small model of that type, without noise. Raises whatever transformers raises if these rules do not fit it."""
    default = transformers.CONFIG_MAPPING[kind]()
    default = default if images else default.get_text_config(decoder=True)
    decoder = {"is_decoder": True} if hasattr(default, "is_decoder") and not images else {}
    config = type(default)(**_settings(default) | decoder)
    auto = transformers.AutoModelForImageTextToText if images else transformers.AutoModelForCausalLM
    with warnings.catch_warnings(action="ignore"):
        with torch.device("meta"):
            size = sum(parameter.numel() for parameter in auto.from_config(config).parameters())
        assert size <= PARAMETERS_MAX, f"{size} parameters"
        torch.manual_seed(0)
        return auto.from_config(config, dtype=torch.float32).train()


def text_batches():
    """Microbatches without images, by name."""
    documents = [{"input_ids": text["input_ids"][: 4 + index].tolist()} for index, text in enumerate(zoo.texts(3))]
    return {
        "full": default_collate(zoo.texts()[1:3]),
        "padded": default_collate(zoo.texts()[3:6]),
        "packed": dict(transformers.DataCollatorWithFlattening()(documents)),
    }


def _forms(config, count):
    """The image fields for `count` images, in each form that some processor gives."""
    generator = torch.Generator().manual_seed(count)

    def values(*shape):
        return torch.randn(*shape, generator=generator)

    vision = getattr(config, "vision_config", None)
    side = SIDE // PATCH
    patch, patches = 3 * PATCH * PATCH, side * side
    grid = torch.tensor([[1, side, side]] * count)
    sizes = torch.tensor([[SIDE, SIDE]] * count)
    positions = torch.cartesian_prod(torch.arange(side), torch.arange(side)).repeat(count, 1, 1)
    frames = getattr(vision, "temporal_patch_size", None) or 1
    pictures = values(count, 3, SIDE, SIDE)
    tiles = values(count, 1, 3, SIDE, SIDE)
    return [
        {"pixel_values": values(count * patches, frames * patch), "image_grid_thw": grid},
        {"pixel_values": values(count * patches, 3, PATCH, PATCH), "image_grid_thw": grid},
        {"pixel_values": values(count, patches, patch), "image_position_ids": positions},
        {"pixel_values": pictures},
        {"pixel_values": pictures, "image_sizes": sizes},
        {"pixel_values": values(count, 2, 3, SIDE, SIDE), "image_sizes": sizes},
        {"pixel_values": tiles},
        {"pixel_values_images": pictures},
        {"image_patches": values(count, patches, patch)},
        {
            "pixel_values": values(count, 1, 4, 3, SIDE, SIDE),
            "aspect_ratio_ids": torch.ones(count, 1, dtype=torch.long),
            "aspect_ratio_mask": torch.ones(count, 1, 4, dtype=torch.long),
        },
        {
            "pixel_values": values(count, patches, patch),
            "spatial_shapes": grid[:, 1:],
            "pixel_attention_mask": torch.ones(count, patches, dtype=torch.long),
        },
    ]


def image_batch(model, count, form, tokens):
    """A microbatch of `count` texts, in each of which an image stands for `tokens` tokens."""
    text = default_collate(zoo.texts()[7 : 7 + count])
    batch = {}
    for name, value in (("input_ids", IMAGE_TOKEN), ("attention_mask", 1), ("labels", -100)):
        batch[name] = torch.cat([text[name][:, :1], torch.full((count, tokens), value), text[name][:, 1:]], dim=1)
    for name in {"mm_token_type_ids", "token_type_ids"} & inspect.signature(model.forward).parameters.keys():
        batch[name] = (batch["input_ids"] == IMAGE_TOKEN).long()
    return batch | _forms(model.config, count)[form]


def image_batches(model):
    """Microbatches with one and with three images, by name; empty if the model takes none of the known forms."""
    taken = inspect.signature(model.forward).parameters.keys()
    for form in (form for form, fields in enumerate(_forms(model.config, 1)) if fields.keys() <= taken):
        for tokens in (4, 16, 1, 17, 36, 32, 0):
            with suppress(Exception), torch.no_grad():
                batches = {"image": image_batch(model, 1, form, tokens), "images": image_batch(model, 3, form, tokens)}
                if all(model(**batch, use_cache=False).loss.isfinite() for batch in batches.values()):
                    return batches
    return {}
