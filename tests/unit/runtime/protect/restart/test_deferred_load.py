"""A deferred load reads no weight by itself, and every use of one gets the value of an ordinary load."""

import copy
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import save_file
from torch import nn

from holdfast.runtime.protect.restart import deferred_load

STORED = torch.arange(12, dtype=torch.bfloat16).view(3, 4)
EXPECTED = STORED.float()
USES = {
    "arithmetic": lambda model: model.weight * 1,
    "deepcopy": lambda model: copy.deepcopy(model).weight,
    "state_dict": lambda model: model.state_dict()["weight"].clone(),
    "data": lambda model: model.weight.data.clone(),
    "numpy": lambda model: torch.from_numpy(model.weight.detach().numpy().copy()),
    "forward": lambda model: model(torch.eye(4)).T,
    "conversion": lambda model: model.double().weight.float(),
}


@pytest.fixture
def mapped(tmp_path):
    """The stored weight, as a view of its file. Writing to it shows when the file is read."""
    (tmp_path / "weights").write_bytes(STORED.view(torch.uint8).numpy().tobytes())
    yield torch.from_file(str(tmp_path / "weights"), shared=True, size=12, dtype=torch.bfloat16).view(3, 4)
    deferred_load.finish()


def load(source, change=lambda weight: weight):
    def make():
        model = nn.Linear(4, 3, bias=False, device="meta")
        model.weight = nn.Parameter(change(source.float()))
        return model

    return deferred_load.load(make)


def test_the_file_is_not_read_until_the_end_of_the_setup(mapped):
    model = load(mapped)
    assert (model.weight.shape, model.weight.dtype) == ((3, 4), torch.float32)
    mapped += 1
    deferred_load.finish()
    assert type(model.weight) is nn.Parameter
    assert torch.equal(model.weight, EXPECTED + 1)


@pytest.mark.parametrize("use", USES)
def test_a_use_in_the_setup_gets_the_stored_values(use, mapped):
    assert torch.equal(USES[use](load(mapped)), EXPECTED)


@pytest.mark.parametrize("view", [lambda weight: weight, lambda weight: weight.data])
def test_a_new_parameter_that_shares_a_weight_is_an_ordinary_one(view, mapped):
    shared = nn.Parameter(view(load(mapped).weight))
    assert torch.equal(shared, EXPECTED)
    assert (type(shared), shared.requires_grad) == (nn.Parameter, True)


def test_a_weight_that_the_load_changes_keeps_the_change(mapped):
    assert torch.equal(load(mapped, lambda weight: weight.mul_(2)).weight, EXPECTED * 2)


def test_a_write_to_the_source_during_the_load_comes_after_its_conversion(mapped):
    assert torch.equal(load(mapped, lambda weight: (mapped.zero_(), weight)[1]).weight, EXPECTED)


def test_the_tensors_of_a_safetensors_file_are_viewed_without_touching_a_page(tmp_path):
    path = tmp_path / "model.safetensors"
    save_file({f"w{number}": torch.full((1 << 18,), float(number)) for number in range(8)}, path)

    def resident_kib():
        mappings = Path("/proc/self/smaps").read_text().split(str(path))[1:]
        return sum(int(text.partition("Rss:")[2].split()[0]) for text in mappings)

    with safe_open(path, "pt") as file:
        before = resident_kib()
        views = deferred_load.load(lambda: [file.get_slice(f"w{number}")[...] for number in range(8)])
        assert resident_kib() == before
    assert [view[-1].item() for view in views] == list(range(8))
