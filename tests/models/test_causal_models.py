"""Every causal language model of transformers that one rule can shrink gives the same bits however it is split.

With tensor parallelism, each one that has a plan is either right or refused.
"""

import copy
import warnings

import pytest
import torch
from torch.utils.data import default_collate
from transformers import CONFIG_MAPPING, AutoModelForCausalLM
from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

from holdfast.proto.errors import ConfigError

from support import zoo
from support.slices import assert_close_to_unsliced, assert_same_bits, run_group
from support.small_configs import SMALL
from support.staging import plain, split, staged

PARAMETERS_MAX = 5_000_000


def shrunk(kind, small=SMALL):
    """A small model of that type whose own forward and backward work; skips the test if there is none."""
    try:
        with warnings.catch_warnings(action="ignore"):
            default = CONFIG_MAPPING[kind]().get_text_config(decoder=True)
            sizes = {name: size for name, size in small.items() if name in default.to_dict()}
            config = type(default)(**sizes | ({"is_decoder": True} if hasattr(default, "is_decoder") else {}))
            with torch.device("meta"):
                size = sum(p.numel() for p in AutoModelForCausalLM.from_config(config).parameters())
            assert size <= PARAMETERS_MAX, f"{size} parameters"
            torch.manual_seed(0)
            model = AutoModelForCausalLM.from_config(config, dtype=torch.float32).train()
            trial = copy.deepcopy(model)
            trial(**default_collate(zoo.texts()[3:6]), use_cache=False).loss.backward()
            assert all(p.grad is None or p.grad.isfinite().all() for p in trial.parameters())
    except Exception as error:
        pytest.skip(f"no small {kind} runs by itself: {type(error).__name__}")
    return model


@pytest.mark.parametrize("kind", sorted(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES))
def test_a_causal_language_model_is_split_exactly(kind):
    model, sample, batch = shrunk(kind), default_collate(zoo.texts()[1:3]), default_collate(zoo.texts()[3:6])
    total, count, gradients = staged(model, sample, batch)
    torch.testing.assert_close(staged(model, sample, batch, [0]), (total, count, gradients), rtol=0, atol=0)
    defaults = {"use_cache": False} if getattr(model.config, "use_cache", False) else {}
    expected = plain(model, batch, count, split(model, sample)[0].trace.layers, **defaults)
    torch.testing.assert_close((total, gradients), expected, rtol=1e-5, atol=1e-5)


def planned_config(kind):
    """The default configuration's values; skips the test if it has no plan."""
    try:
        config = CONFIG_MAPPING[kind]().get_text_config(decoder=True)
    except Exception as error:
        pytest.skip(f"no small {kind} runs by itself: {type(error).__name__}")
    if not (config.base_model_tp_plan or config.base_model_ep_plan):
        pytest.skip("it has no plan")
    return config.to_dict()


@pytest.mark.parametrize("kind", sorted(MODEL_FOR_CAUSAL_LM_MAPPING_NAMES))
def test_a_causal_language_model_with_a_plan_is_sliced_correctly_or_refused(kind, record_property, capsys):
    default = planned_config(kind)
    latent = {"head_dim": SMALL["qk_rope_head_dim"]} if "kv_lora_rank" in default else {}
    noise = {name: 0.0 for name in default if name.endswith(("dropout", "pdrop", "jitter_noise"))}
    model = shrunk(kind, SMALL | noise | latent)
    if kind.startswith("gemma4_unified"):  # In float32, rounding alone changes its unsliced gradients by 6e-5.
        model.double()
    try:
        alone = run_group(model, 1)
    except ConfigError as error:
        if not str(error).startswith(f"cannot divide {type(model).__name__} "):
            raise
        record_property("refused", str(error))
        return
    record_property("partly sliced" if "replicated" in (log := capsys.readouterr().err) else "sliced", log)
    assert_same_bits(run_group(model, 2), alone)
    assert_close_to_unsliced(alone, model)
