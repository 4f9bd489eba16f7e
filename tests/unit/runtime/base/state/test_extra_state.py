"""Delayed FP8 scaling recovers exactly without Transformer Engine's pickles. These tests use a stand-in for it."""

import sys
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import torch

from holdfast.runtime.base.state.extra_state import extra_state_of, load_extra_state
from holdfast.runtime.protect.state.script_state import ScriptState

from support import fp8_stand_in
from support.fp8_stand_in import DelayedScaling, Format, Linear, TEDelayedScaling
from support.keeping import Keeper, save
from support.threaded_job import ThreadedJob

BATCHES = torch.randn(12, 2, 4, generator=torch.Generator().manual_seed(0))


@dataclass
class WithFurtherField(DelayedScaling):
    interval: int = 1


MEGATRONS_CONFIG = SimpleNamespace(fp8_margin=1, fp8_amax_history_len=3, fp8_amax_compute_algo=torch.amax)
every_recipe = pytest.mark.parametrize(
    "recipe",
    [Linear.recipe, TEDelayedScaling(MEGATRONS_CONFIG, Format.HYBRID), WithFurtherField(0, Format.E4M3, 4, torch.amax)],
    ids=lambda recipe: type(recipe).__name__,
)


@pytest.fixture(autouse=True)
def recipes(monkeypatch):
    monkeypatch.setitem(sys.modules, fp8_stand_in.RECIPES, fp8_stand_in)


def gradients(model, batches):
    return [torch.autograd.grad(model(batch).square().sum(), model.weight)[0].tolist() for batch in batches]


@every_recipe
@pytest.mark.parametrize("validates", [False, True])
def test_protect_restores_the_scales_from_memory_and_from_disk(validates, recipe, host, tmp_path, monkeypatch):
    monkeypatch.setattr(Linear, "recipe", recipe)

    def keeper_of(model):
        state = ScriptState({"model": model}, rank=0, world_size=1, device=torch.device("cpu"))
        return Keeper(state, 0, 1, host.manager_socket, tmp_path)

    first = keeper_of(model := Linear(4))
    gradients(model, BATCHES[:3])
    model.train(not validates)(BATCHES[0])
    model.train()
    first.owner.step = 3
    first.keep()
    save(host.manager_socket, 3, 1, tmp_path)
    expected = gradients(model, BATCHES[3:])
    for restore in (Keeper.from_memory, Keeper.from_disk):
        restore(keeper := keeper_of(model := Linear(4)), 3)
        assert keeper.owner.set_attributes() == []
        assert gradients(model, BATCHES[3:]) == expected
        assert model.fp8_meta["recipe"] is recipe


@every_recipe
def test_a_trainer_restores_the_scales_of_a_lost_rank_and_of_a_survivor(recipe, monkeypatch):
    monkeypatch.setattr(Linear, "recipe", recipe)

    def job():
        torch.manual_seed(0)
        options = {"optimizer": torch.optim.AdamW, "loss": torch.nn.functional.mse_loss, "stages": 2}
        batches = {"data": [tuple(batch) for batch in BATCHES], "microbatch_size": 1, "microbatches": 2}
        return ThreadedJob(2, "exact", layers=[lambda: Linear(4)] * 2, keep_every=1, **options, **batches)

    (unbroken := job()).train(6)
    (broken := job()).train(6, ["rank=1,step=3,at=backward"])
    broken.recover()
    broken.train(6)
    assert broken.losses == unbroken.losses


def test_the_first_step_can_be_undone():
    before = extra_state_of(model := Linear(4))
    expected = gradients(model, BATCHES)
    load_extra_state(model, before)
    assert gradients(model, BATCHES) == expected


def test_state_in_an_unknown_form_is_left_to_the_library_with_advice(capsys):
    (model := Linear(4))(BATCHES[0])
    del model.fp8_meta["scaling_bwd"].amax_history
    assert torch.equal(extra_state_of(model), model.get_extra_state())
    assert "NVTE_ALLOW_UNSAFE_PICKLE_EXTRA_STATE=1" in capsys.readouterr().err
