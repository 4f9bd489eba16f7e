"""For every model type whose tensors transformers converts on loading, a resume and an export are right or refused."""

from __future__ import annotations

import json

import pytest
import torch
import transformers
from transformers.conversion_mapping import get_checkpoint_conversion_mapping
from transformers.models.auto import modeling_auto

from holdfast import ConfigError
from holdfast.ckpt.cli import main
from holdfast.runtime.base.state.model_configs import configs_of

from support.pretrained import assert_resumes, assert_same_weights, randomized
from support.small_configs import SMALL

TABLES = ("MODEL", "MODEL_FOR_CAUSAL_LM", "MODEL_FOR_IMAGE_TEXT_TO_TEXT")
CLASSES: dict[str, list[str]] = {}
for table in TABLES:
    for model_type, name in getattr(modeling_auto, f"{table}_MAPPING_NAMES").items():
        CLASSES.setdefault(model_type, []).append(name if isinstance(name, str) else name[0])
CONVERTED = [kind for kind, names in CLASSES.items() if any(map(get_checkpoint_conversion_mapping, (kind, *names)))]
SIZES = SMALL | {"depth": 2, "num_hidden_layers": 2, "out_hidden_size": 32, "projection_dim": 32, "mlp_dim": 48}
PARAMETERS_MAX = 8_000_000
pytestmark = pytest.mark.filterwarnings("ignore")


def shrunk(config):
    values = config.to_dict()
    sizes = {name: size for name, size in SIZES.items() if type(values.get(name)) is int}
    parts = {name: getattr(config, name, None) for name in config.sub_configs}
    return type(config)(**sizes, **{name: shrunk(part).to_dict() for name, part in parts.items() if part is not None})


def saved_model(kind, folder):
    """A small model that transformers itself saves and loads again; skips the test if there is none."""
    try:
        factory = getattr(transformers, CLASSES[kind][-1])
        config = shrunk(factory.config_class())
        with torch.device("meta"):
            assert sum(p.numel() for p in factory(config).parameters()) <= PARAMETERS_MAX, "too large"
        model = randomized(factory(config).float())
        model.save_pretrained(folder)
        assert_same_weights(factory.from_pretrained(folder), model)
    except Exception as error:
        pytest.skip(f"no small {kind} runs by itself: {type(error).__name__} {str(error)[:40]!r}")
    return model


@pytest.mark.parametrize("kind", sorted(CONVERTED))
def test_a_resume_and_an_export_are_right_or_refused(kind, tmp_path, record_property):
    model = saved_model(kind, tmp_path / "saved")
    try:
        assert_resumes(model, tmp_path / "saved")
    except ConfigError as error:
        record_property("resume refused", str(error))
    recorded = configs_of(model)
    topics = {"model_config": json.loads(recorded["config"]), **json.loads(recorded.get("model_topics", "{}"))}
    torch.save({"model": model.state_dict(), "holdfast": topics}, tmp_path / "job.pt")  # As `--to torch` writes it.
    if main(["export", str(tmp_path / "job.pt"), str(tmp_path / "export"), "--no-sync"]) == 2:
        record_property("export refused", topics["misread_names"])
    else:
        assert_same_weights(type(model).from_pretrained(tmp_path / "export"), model)
