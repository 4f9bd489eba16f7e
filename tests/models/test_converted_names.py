"""For every model type whose tensors transformers converts on loading, a resume and an export are right or refused."""

import pytest
import torch
import transformers
from transformers.conversion_mapping import get_checkpoint_conversion_mapping
from transformers.models.auto import modeling_auto

from holdfast import ConfigError
from holdfast.ckpt.cli import main
from holdfast.ckpt.universal.saved_names.conventions import CONVENTIONS
from holdfast.ckpt.universal.saved_names.in_memory import FAMILIES, GENERATING_FAMILIES
from holdfast.ckpt.universal.saved_names.library_tables import ALWAYS_FLOAT32, NEVER_FLOAT16

from support.pretrained import assert_resumes, assert_same_files, assert_same_weights, randomized, save_as_job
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
    topics = save_as_job(model, tmp_path / "job.pt")
    if main(["export", str(tmp_path / "job.pt"), str(tmp_path / "export"), "--no-sync"]) == 2:
        record_property("export refused", topics["misread_names"])
    else:
        assert_same_weights(type(model).from_pretrained(tmp_path / "export"), model)
    if "recipes" in topics.get("saved_names", {}):
        assert_same_files(tmp_path / "export", tmp_path / "saved")
        assert not main(["diff", str(tmp_path / "job.pt"), str(tmp_path / "saved"), "--weights-only"])
    elif "saved_names" in topics:
        record_property("names not recorded", kind)


@pytest.mark.parametrize("kind", [kind for convention in CONVENTIONS for kind in convention.model_types.split()])
def test_a_checkpoint_without_a_record_is_exported_as_transformers_saves_it(kind, tmp_path):
    save_as_job(saved_model(kind, tmp_path / "saved"), tmp_path / "job.pt", without=["saved_names"])
    assert not main(["export", str(tmp_path / "job.pt"), str(tmp_path / "export"), "--no-sync"])
    assert_same_files(tmp_path / "export", tmp_path / "saved")


@pytest.mark.parametrize("kind", sorted({*CONVERTED, *" ".join(FAMILIES | GENERATING_FAMILIES).split()}))
def test_a_folder_gets_the_names_of_state_dict_or_a_warning(kind, tmp_path, capsys, record_property):
    model = saved_model(kind, tmp_path / "saved")
    options = ["--allow-lossy", "--no-sync"]
    assert not main(["convert", str(tmp_path / "saved"), str(tmp_path / "model.pt"), "--to", "torch", *options])
    if "keeps the names of save_pretrained()" in capsys.readouterr().err:
        record_property("names not known", kind)
        return
    found = torch.load(tmp_path / "model.pt")["model"]
    torch.testing.assert_close(dict(found), dict(model.state_dict()), rtol=0, atol=0)


@pytest.mark.parametrize("kind", sorted({*" ".join([*ALWAYS_FLOAT32, *NEVER_FLOAT16]).split()}))
def test_an_export_rounds_nothing_that_transformers_keeps_in_float32(kind, tmp_path):
    factory = type(saved_model(kind, tmp_path / "saved"))
    for dtype in ("bfloat16", "float16"):
        options = ["--dtype", dtype, "--allow-lossy", "--no-sync"]
        assert not main(["export", str(tmp_path / "saved"), str(tmp_path / dtype), *options])
        assert_same_weights(*(factory.from_pretrained(tmp_path / name, dtype=dtype) for name in (dtype, "saved")))
