"""An export has the tensors that save_pretrained() writes, and the tools accept a model under either set of names."""

from types import SimpleNamespace

import pytest
import torch
from safetensors.torch import load_file

from holdfast.ckpt.cli import main

from support.pretrained import assert_resumes, assert_same_files, randomized, save_as_job

SIZES = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}
TEXT = SIZES | {"vocab_size": 16, "num_key_value_heads": 2, "tie_word_embeddings": True}
MODELS = {
    "Qwen3MoeForCausalLM": TEXT | {"num_experts": 11, "moe_intermediate_size": 4},
    "MixtralForCausalLM": TEXT | {"num_local_experts": 3},
    "LlavaForConditionalGeneration": {"text_config": TEXT, "vision_config": SIZES, "tie_word_embeddings": True},
}


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def ckpt(line):
    return main(line.split())


def saved(name):
    import transformers

    kind = getattr(transformers, name)
    settings = {key: dict(value) if isinstance(value, dict) else value for key, value in MODELS[name].items()}
    model = randomized(kind(kind.config_class(**settings)))
    model.save_pretrained("saved")
    return model


@pytest.mark.parametrize("name", MODELS)
def test_both_forms_are_one_model(name, tmp_path):
    model = saved(name)
    model.save_pretrained("earlier", save_original_format=False)
    save_as_job(model, "job.pt")
    assert ckpt("export job.pt export --no-sync") == 0
    assert_same_files(tmp_path / "export", tmp_path / "saved")
    for pair in ("job.pt saved", "saved earlier", "earlier export", "job.pt earlier", "export saved"):
        assert ckpt(f"diff {pair} --weights-only") == 0, pair
    assert ckpt("merge job.pt saved --out own --no-sync") == 0
    for folder in ("export", "earlier", "own"):
        assert_resumes(model, tmp_path / folder)
    before = {key: value.double() for key, value in model.state_dict().items()}
    randomized(model).save_pretrained("other")
    assert ckpt("diff earlier other --weights-only") == 1
    assert ckpt("merge earlier other --out soup --to hf --no-sync") == 0
    expected = {key: ((before[key] + value) / 2).float() for key, value in model.state_dict().items()}
    torch.testing.assert_close(dict(type(model).from_pretrained("soup").state_dict()), expected, rtol=0, atol=0)


def test_experts_are_separated_without_a_record_unless_a_layout_is_given(tmp_path):
    model = saved("MixtralForCausalLM")
    save_as_job(model, "job.pt", without=["saved_names"])
    assert ckpt("export job.pt export --no-sync") == 0
    assert_same_files(tmp_path / "export", tmp_path / "saved")
    (tmp_path / "map.toml").write_text('[layout]\notherwise = "keep"\n[[rule]]\nmatch = "model.norm.weight"\n')
    assert ckpt("export job.pt mapped --layout map.toml --no-sync") == 0
    assert load_file("mapped/model.safetensors").keys() == model.state_dict().keys() - {"lm_head.weight"}


def export_with(recipes, weights):
    torch.save({"model": weights, "holdfast": {"saved_names": {"tensors": 2, "recipes": recipes}}}, "job.pt")
    assert ckpt("export job.pt export --no-sync") == 0
    return load_file("export/model.safetensors")


def test_a_recipe_moves_values_as_torch_does():
    weights = {"q": torch.rand(4, 6), "k": torch.rand(2, 6)}
    recipe = ["concat", [["reshape", ["transpose", ["reshape", "q", [3, 2, 4]], 0, 2], [4, 6]], "k"], 0]
    expected = torch.cat([weights["q"].reshape(3, 2, 4).transpose(0, 2).reshape(4, 6), weights["k"]])
    assert torch.equal(export_with({"qk": recipe}, weights)["qk"], expected)


@pytest.mark.parametrize(
    "recipe", [["slice", "w", 0, 0, 1], ["tensor", "w", [3]], ["unstack", "w", 5], ["new", "w"], 7]
)
def test_a_recipe_that_does_not_fit_loses_nothing_and_is_reported(recipe, capsys):
    assert torch.equal(export_with({"v": recipe}, {"w": torch.ones(2)})["w"], torch.ones(2))
    assert "names of state_dict()" in capsys.readouterr().err


def test_a_job_does_not_record_that_transformers_has_chosen_its_attention(tmp_path):
    """from_pretrained() of transformers 4.51 would not choose again, and fall back to eager attention."""
    model = torch.nn.Linear(1, 1)
    model.config = SimpleNamespace(to_json_string=lambda: '{"_attn_implementation_autoset": true, "vocab_size": 1}')
    recorded = save_as_job(model, tmp_path / "job.pt")["model_config"]
    assert recorded == {"vocab_size": 1, "architectures": ["Linear"], "dtype": "float32"}
