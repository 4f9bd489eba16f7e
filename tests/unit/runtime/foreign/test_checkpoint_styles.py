"""Each style of torch.save file continues as the unbroken script does, or is refused with the deciding option."""

import argparse
import copy
from dataclasses import dataclass, field, replace

import numpy as np
import pytest
import torch
from torch import nn
from torch.optim.lr_scheduler import StepLR

from holdfast import ConfigError
from holdfast.ckpt.formats.registry import open_any
from holdfast.ckpt.formats.resuming import saved_step
from holdfast.ckpt.resume import parse_resume_map
from holdfast.ckpt.step_evidence import epoch_conflict
from holdfast.ckpt.universal.errors import UsageError
from holdfast.runtime.protect.resume_check import RateCheck, ResumeCheck
from holdfast.runtime.protect.state.script_state import ScriptState

from support.keeping import Keeper

EPOCH = 6
STEPS = 30


class Shadow:
    """An average that is not a module."""

    def __init__(self, model):
        self.shadow = [p.detach().clone() for p in model.parameters()]
        self.step = 0

    def state_dict(self):
        return dict(vars(self))

    def load_state_dict(self, state):
        vars(self).update(state)


@dataclass
class Style:
    """A script, and what it saves after `at` steps. In `saved`, "@NAME" is the state dict of one of its objects."""

    saved: dict
    has: str = ""
    at: int = 18
    needs: dict = field(default_factory=dict)


class Script:
    def __init__(self, has, seed):
        torch.manual_seed(seed)
        self.has = has.split()
        self.objects = objects = {}
        for suffix in ("", "2")[: 1 + ("twins" in self.has)]:
            model = objects[f"Net{suffix}"] = nn.Sequential(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))
            parameters = list(model.parameters())
            if "groups" in self.has:
                parameters = [{"params": parameters[::2]}, {"params": parameters[1::2], "weight_decay": 0.0}]
            if "head_first" in self.has:
                parameters = parameters[2:] + parameters[:2]
            is_sgd = "sgd" in self.has
            objects[f"Opt{suffix}"] = (
                torch.optim.SGD(parameters, 0.05, 0.9) if is_sgd else torch.optim.AdamW(parameters)
            )
        group = objects["Opt"].param_groups[0]
        if "tensor_rate" in self.has:
            group["lr"] = torch.tensor(group["lr"])
        if "stateless" in self.has:
            group["momentum"] = 0
        if {"per_epoch", "per_step"} & {*self.has}:
            objects["StepLR"] = StepLR(objects["Opt"], 2, 0.9)
        if "average" in self.has:
            objects["average"] = copy.deepcopy(objects["Net"]).requires_grad_(False)
        if "shadow" in self.has:
            objects["Shadow"] = Shadow(objects["Net"])
        if "scaler" in self.has:
            objects["GradScaler"] = torch.amp.GradScaler("cpu", growth_interval=4)

    def step(self, step):
        objects = self.objects
        batch = torch.randn(3, 4, generator=None if "noise" in self.has else torch.Generator().manual_seed(step))
        updates = "accumulates" not in self.has or step % 2 == 1
        if "sets" in self.has:
            objects["Opt"].param_groups[0]["lr"] = 0.1 / (1 + step // 10)
        if "halves" in self.has and step % EPOCH == 0:
            objects["Opt"].param_groups[0]["lr"] *= 0.5
        scaler = objects.get("GradScaler") or torch.amp.GradScaler("cpu", enabled=False)
        for suffix in ("", "2")[: 1 + ("twins" in self.has)]:
            scaler.scale(objects[f"Net{suffix}"](batch).square().mean()).backward()
            if updates:
                scaler.step(objects[f"Opt{suffix}"])
                scaler.update()
                objects[f"Opt{suffix}"].zero_grad()
        averages = [*objects["average"].parameters()] if "average" in objects else []
        averages += objects["Shadow"].shadow if "Shadow" in objects else []
        for average, weight in zip(averages, objects["Net"].parameters(), strict=False):
            average.lerp_(weight.detach(), 0.1)
        if "Shadow" in objects:
            objects["Shadow"].step += 1
        if "per_step" in self.has or ("per_epoch" in self.has and (step + 1) % EPOCH == 0):
            objects["StepLR"].step()
        if "decays" in self.has and step == EPOCH:
            objects["Opt"].param_groups[0]["lr"] *= np.float64(0.1) if "numpy" in self.has else 0.1
        return updates

    def filled(self, value):
        if isinstance(value, dict):
            return {key: self.filled(item) for key, item in value.items()}
        if isinstance(value, list):
            return [self.filled(item) for item in value]
        if not isinstance(value, str):
            return value
        return torch.get_rng_state() if value == "@rng" else self.objects[value[1:]].state_dict()

    def resume(self, path, **decisions):
        saved = saved_step(open_any(path), decisions.get("resume_step", ""))
        state = ScriptState(self.objects, rank=0, world_size=1, device=torch.device("cpu"))
        keeper = Keeper(state, 0, 1, "")
        message = keeper.resume(saved.step, path, **decisions)
        if conflict := epoch_conflict(saved, EPOCH):
            raise ConfigError(conflict)
        check = ResumeCheck(state, keeper.assumed)
        rates = RateCheck(state, keeper.assumed)
        while state.step < STEPS:
            updated = self.step(state.step)
            check.committing(has_loader="no_loader" not in self.has)
            if updated:
                rates.updated()
            state.step += 1
        return message

    def result(self):
        return {name: value.state_dict() for name, value in self.objects.items() if not name.startswith("Opt")}


BASE = {"model": "@Net", "optimizer": "@Opt"}
STEP = {"resume_step": "18"}
RATE = {"resume_map": "lr=saved"}
LIMITS = {"steps": 30, "epoch": 5}
STYLES = {
    "iterations and settings": Style({**BASE, "iter_num": 20, "config": LIMITS}, "groups", at=20),
    "an average and no counter": Style(
        {"model": "@Net", "ema": "@average", "opt": "@Opt", "args": argparse.Namespace(**LIMITS)}, "average"
    ),
    "epoch index, average and scaler": Style(
        {**BASE, "lr_scheduler": "@StepLR", "epoch": 2, "model_ema": "@average", "scaler": "@GradScaler"},
        "groups per_epoch average scaler",
    ),
    "epoch count with SGD": Style(
        {"state_dict": "@Net", "optimizer": "@Opt", "scheduler": "@StepLR", "epoch": 3}, "sgd per_epoch", needs=STEP
    ),
    "keys in capitals": Style({"MODEL_STATE": "@Net", "OPTIMIZER_STATE": "@Opt", "EPOCHS_RUN": 2}, "sgd", needs=STEP),
    "a scheduler of steps": Style({**BASE, "scheduler": "@StepLR", "epoch": np.int64(2)}, "sgd per_step"),
    "only a scheduler of epochs": Style({**BASE, "scheduler": "@StepLR"}, "sgd per_epoch", needs=STEP),
    "an unsaved scheduler of epochs": Style({**BASE, "epoch": 2}, "per_epoch", needs={"resume_map": "StepLR=3"}),
    "an unsaved scheduler of steps": Style({**BASE, "step": 17}, "per_step"),
    "accumulation and epochs": Style({**BASE, "epoch": 2}, "accumulates", needs=STEP),
    "accumulation and updates": Style({**BASE, "global_step": 9}, "accumulates", needs=STEP),
    "accumulation and batches": Style({**BASE, "step": 18}, "accumulates"),
    "accumulation and a batch index": Style({**BASE, "step": 17}, "accumulates", needs=STEP),
    "a step within the epoch": Style({**BASE, "epoch": 3, "step": 2}, at=20),
    "the same with SGD": Style({**BASE, "epoch": 1, "step": 2}, "sgd", at=8, needs={"resume_step": "8"}),
    "the next step from 1": Style({**BASE, "iteration": 19}, needs=STEP),
    "an unknown counter": Style({**BASE, "images_seen": 54}, "sgd", needs=STEP),
    "nested counters": Style({"state_dict": "@Net", "optimizer": "@Opt", "meta": {"epoch": 2, "iter": 18}}, "sgd"),
    "an epoch of unknown length": Style({**BASE, "epoch": 2, "iter": 18}, "sgd no_loader", needs=STEP),
    "an index that begins an epoch": Style({**BASE, "epoch": 3, "iter": 18}, "sgd", at=19, needs={"resume_step": "19"}),
    "weights and a count": Style({"model": "@Net", "step": 18}, "sgd stateless"),
    "an index with SGD": Style({**BASE, "step": 17}, "sgd", needs=STEP),
    "an index and a scheduler of epochs": Style({**BASE, "step": 17, "lr": "@StepLR"}, "sgd per_epoch", needs=STEP),
    "a rate that each step sets": Style(BASE, "sets"),
    "a rate that the next step multiplies": Style(BASE, "halves"),
    "a lowered rate": Style(BASE, "decays", needs=RATE),
    "a lowered rate in a tensor": Style(BASE, "decays tensor_rate", needs=RATE),
    "a lowered rate from NumPy": Style(BASE, "decays numpy", needs=RATE),
    "the same in a list": Style(["@Net", "@Opt"], "decays numpy", needs=RATE),
    "a lowered rate without state": Style({**BASE, "epoch": 2, "iter": 18}, "decays sgd stateless", needs=RATE),
    "a lowered rate and a scheduler": Style({**BASE, "scheduler": "@StepLR"}, "decays per_step", needs=RATE),
    "a helper with a list": Style({**BASE, "ema": "@Shadow", "step": 18}, "shadow"),
    "the same under other keys": Style(
        {"network": "@Net", "solvers": ["@Opt"], "ema": "@Shadow", "it": torch.tensor(18)}, "shadow"
    ),
    "a list": Style(["@Net", "@Opt", 3, 18, "@Shadow"], "shadow"),
    "an order of its own": Style({**BASE, "step": 18}, "head_first"),
    "an average in the model's place": Style({**BASE, "model": "@average", "current_model_state": "@Net"}, "average"),
    "a generator": Style({**BASE, "step": 18, "rng_state": "@rng"}, "noise"),
    "twins": Style(
        {"d": "@Net2", "g": "@Net", "g_optim": "@Opt", "d_optim": "@Opt2"},
        "twins",
        needs={"resume_map": "Net=g,Opt=g_optim"},
    ),
    "student and teacher": Style(
        {"teacher": "@average", "student": "@Net", "optimizer": "@Opt", "epoch": 3},
        "average",
        needs={"resume_map": "Net=student"},
    ),
}


def trained(style, path):
    script = Script(style.has, 0)
    for step in range(STEPS):
        if step == style.at:
            torch.save(script.filled(style.saved), path)
        script.step(step)
    return script.result()


@pytest.mark.parametrize("style", STYLES.values(), ids=STYLES)
def test_a_style_continues_exactly_or_is_refused_with_the_option_that_makes_it(style, tmp_path):
    expected = trained(style, path := tmp_path / "saved.pt")
    for option in style.needs:
        with pytest.raises((ConfigError, UsageError), match=f"Pass --{option.replace('_', '-')} "):
            Script(style.has, 1).resume(path)
    message = (script := Script(style.has, 1)).resume(path, **style.needs)
    torch.testing.assert_close(script.result(), expected, rtol=0, atol=0)
    assert "lacks" not in message


def test_what_only_one_side_has_is_reported_or_refused(tmp_path):
    style = STYLES["an average and no counter"]
    trained(style, path := tmp_path / "saved.pt")
    assert "tensors that the script's model lacks (ema.0.weight, " in Script("", 1).resume(path)
    trained(replace(style, saved=BASE), path)
    with pytest.raises(ConfigError, match="for average: model, none"):
        Script("average", 1).resume(path)
    assert "average from 'model'" in Script("average", 1).resume(path, resume_map="average=model")
    assert "script's values (average.0.weight, " in Script("average", 1).resume(path, resume_map="average=none")
    trained(STYLES["a helper with a list"], path)
    with pytest.raises(ConfigError, match=r"for average: model"):
        Script("average", 1).resume(path)


def test_the_rate_of_the_script_applies_on_request(tmp_path):
    trained(Style(BASE, "decays"), path := tmp_path / "saved.pt")
    (script := Script("", 1)).resume(path, resume_map="lr=script")
    assert script.objects["Opt"].param_groups[0]["lr"] == 0.001


def test_a_second_restore_also_undoes_changes_to_what_the_checkpoint_lacks(tmp_path):
    trained(Style(BASE), path := tmp_path / "saved.pt")
    script = Script("per_step average shadow", 1)
    keeper = Keeper(ScriptState(script.objects, rank=0, world_size=1, device=torch.device("cpu")), 0, 1, "")
    keeper.resume(18, path, resume_map="StepLR=none,average=none")
    expected = copy.deepcopy(script.result())
    script.step(18)
    keeper.restore_again()
    torch.testing.assert_close(script.result(), expected, rtol=0, atol=0)


def test_a_wrong_decision_is_refused(tmp_path):
    trained(Style(BASE), path := tmp_path / "saved.pt")
    for text, message in (("ema=model", "objects are Net, Opt"), ("Net=ema", "nothing under 'ema' that fits Net")):
        with pytest.raises(ConfigError, match=message):
            Script("", 1).resume(path, resume_map=text)
    for text in ("Net", "Net=", "Net=a,Net=b"):
        with pytest.raises(ConfigError, match="must be NAME=KEY"):
            parse_resume_map(text)


@pytest.mark.parametrize("dtype", [torch.float64, torch.bfloat16, torch.float16, torch.float8_e4m3fn], ids=str)
def test_weights_of_any_dtype_are_converted_unless_they_have_scales(dtype, tmp_path):
    weights = {name: value.to(dtype) for name, value in Script("", 0).objects["Net"].state_dict().items()}
    torch.save(weights, path := tmp_path / "saved.pt")
    (plain := Script("", 2)).objects["Net"].load_state_dict(weights)
    for step in range(STEPS):
        plain.step(step)
    (script := Script("", 1)).resume(path)
    torch.testing.assert_close(script.result(), plain.result(), rtol=0, atol=0)
    if dtype.itemsize == 1:
        torch.save(weights | {"0.weight_scale": torch.ones(())}, path)
        with pytest.raises(ConfigError, match="quantized to F8"):
            Script("", 1).resume(path)


def test_a_bare_parameter_is_found_by_its_name_and_a_renamed_frozen_weight_is_refused(tmp_path):
    weights = Script("", 0).objects["Net"].state_dict()
    torch.save({"model": weights, "scale": torch.full((2,), 3.0)}, path := tmp_path / "saved.pt")
    (script := Script("", 1)).objects["scale"] = nn.Parameter(torch.zeros(2))
    script.resume(path)
    assert script.objects["scale"].tolist() == [3.0, 3.0]
    torch.save({name.replace("0.", "first."): value for name, value in weights.items()}, path)
    (script := Script("", 1)).objects["Net"][0].requires_grad_(False)
    with pytest.raises(ConfigError, match=r"lacks 0\.weight, but has the unused first\.weight"):
        script.resume(path)
    assert "keep the script's values" in script.resume(path, resume_map="Net=.")
