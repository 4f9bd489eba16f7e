"""holdfast.build() skips initial draws only where the script cannot tell the difference."""

import copy
import pickle
import random
from collections.abc import Callable, Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import holdfast
from holdfast.proto import env
from holdfast.runtime.base import torch_compat
from holdfast.runtime.base.state.reserved_memory import release_reserved
from holdfast.runtime.protect import startup
from holdfast.runtime.protect.restart import precompile
from holdfast.runtime.protect.restart.groups.registry import ProcessGroups
from holdfast.runtime.protect.state import build as building
from holdfast.runtime.protect.state import value_guard


@pytest.fixture(autouse=True)
def _isolated(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(building, "_guarded", [])
    monkeypatch.setattr(value_guard, "_guards", [])
    yield
    torch_compat.set_outermost_mode(value_guard._Constructors, on=False)


@pytest.fixture
def group() -> Iterator[None]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def net() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 4), nn.LayerNorm(4), nn.Linear(4, 2))


def with_a_random_table() -> nn.Module:
    model = net()
    model.table = torch.rand(3) + random.random()
    return model


def with_a_source_that_changes() -> nn.Module:
    model, source = net(), torch.ones(4, 4)
    model[0].weight.data.copy_(source)
    source.zero_()
    return model


def seeding_itself() -> nn.Module:
    torch.manual_seed(5)
    return net()


def not_protected(model: nn.Module) -> Any:
    assert building.claim([net()]) == []
    return model.state_dict()


def partly_protected(model: nn.Module) -> Any:
    assert building.claim([model[0]]) == []
    return model.state_dict()


def nothing_to_restore(model: nn.Module) -> Any:
    for built in building.claim([model]):
        built.initialize([])
    return model.state_dict()


def overwritten_in_part(model: nn.Module) -> Any:
    model[0].weight.data = torch.ones(4, 4)
    nn.init.zeros_(model[2].bias)
    return nothing_to_restore(model)


USES: dict[str, Callable[[Any], Any]] = {
    "a deep copy": lambda model: copy.deepcopy(model).state_dict(),
    "a pickle": lambda model: pickle.loads(pickle.dumps(model)).state_dict(),
    "a forward pass": lambda model: model(torch.ones(4)),
    "copies of its state dict": lambda model: [one.clone() for one in model.state_dict().values()],
    "a list of views": lambda model: torch.cat([model[0].weight.data.T, model[2].weight.detach()]),
    "a new parameter of the same class": lambda model: type(model[0].bias)(model[0].bias.clone()) + 1,
    "a cast": lambda model: model.double().state_dict(),
    **{use.__name__: use for use in (not_protected, partly_protected, nothing_to_restore, overwritten_in_part)},
}


@pytest.mark.parametrize("make", [net, with_a_random_table, with_a_source_that_changes, seeding_itself])
@pytest.mark.parametrize("use", USES)
def test_a_restarted_process_sees_the_weights_and_later_draws_of_the_first(
    monkeypatch: pytest.MonkeyPatch, make: Callable[[], nn.Module], use: str
) -> None:
    def script(incarnation: int, build: Callable[..., nn.Module]) -> list[Any]:
        monkeypatch.setenv(env.INCARNATION, str(incarnation))
        torch.manual_seed(1)
        random.seed(1)
        model = build(make)
        split = torch.randperm(50)
        values = USES[use](model)
        assert {type(one) for one in model.parameters()} == {nn.Parameter}
        return [values, getattr(model, "table", None), split, torch.rand(3), random.random()]

    first, restarted, plain = script(0, holdfast.build), script(1, holdfast.build), script(0, lambda make: make())
    torch.testing.assert_close(restarted, first, rtol=0, atol=0)
    torch.testing.assert_close(first[:2], plain[:2], rtol=0, atol=0)


@pytest.mark.usefixtures("group")
@pytest.mark.parametrize(("incarnation", "draws"), [(0, 4), (1, 0)])
def test_only_a_restarted_process_skips_the_draws(
    monkeypatch: pytest.MonkeyPatch, incarnation: int, draws: int
) -> None:
    monkeypatch.setenv(env.INCARNATION, str(incarnation))
    with torch.autograd.profiler.profile() as profile:
        model = holdfast.build(net)
        model[0].bias.requires_grad = False
        wrapper = DistributedDataParallel(model)
        torch.optim.AdamW(wrapper.parameters())
        assert len(building.claim([wrapper])) == 1
    assert [event.name for event in profile.function_events].count("aten::uniform_") == draws


@pytest.mark.usefixtures("group")
@pytest.mark.parametrize("use", [copy.deepcopy, not_protected, nothing_to_restore])
def test_weights_that_are_needed_after_wrapping_are_refused_in_the_first_run(use: Callable[[Any], Any]) -> None:
    wrapper = DistributedDataParallel(holdfast.build(net))
    with pytest.raises(holdfast.ConfigError, match=r"Sequential comes from holdfast.build\(\)"):
        use(wrapper.module)


@pytest.mark.usefixtures("group")
def test_a_warm_standby_prepares_a_wrapped_model_without_initializing_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    variables = {env.INCARNATION: "1", env.OPTIONS: '{"warm_standbys": true}', env.SETUP_RECORDS: str(tmp_path)}
    for name, value in {**variables, "RANK": "0", "WORLD_SIZE": "1"}.items():
        monkeypatch.setenv(name, value)
    seen: list[object] = []
    groups = SimpleNamespace(in_setup=True, alone=True, end_setup=list, connect=seen.append)
    monkeypatch.setattr(ProcessGroups, "installed", groups)
    monkeypatch.setattr(startup, "_store_of_restart", lambda: "connects")
    monkeypatch.setattr(precompile, "repeat_call", lambda *_: seen.append(model[0].bias.clone().shape))
    monkeypatch.setattr(startup, "_await_promotion", lambda: seen.append("waits"))
    model = holdfast.build(net)
    model.compile(backend="eager")
    wrapper = DistributedDataParallel(model)
    assert precompile.compiled_modules([wrapper]) == [wrapper], "or the first process would not record its call"
    built = startup.end_setup([wrapper, torch.optim.AdamW(wrapper.parameters())], lambda: building.claim([wrapper]))
    release_reserved()
    assert len(built) == 1
    assert seen == [(4,), "waits", "connects"]


@pytest.mark.parametrize("make", [lambda: (net(), net()), lambda: nn.LazyLinear(2), lambda: net().to("meta")])
def test_an_unsupported_model_is_refused(make: Callable[[], Any]) -> None:
    with pytest.raises(holdfast.ConfigError, match=r"holdfast.build\(\)"):
        holdfast.build(make)


@pytest.mark.parametrize("construct", [torch.asarray, torch.as_tensor])
def test_constructors_that_bypass_the_guard_get_the_drawn_weights(construct, monkeypatch: pytest.MonkeyPatch) -> None:
    found = []
    for incarnation in "01":
        monkeypatch.setenv(env.INCARNATION, incarnation)
        torch.manual_seed(3)
        with torch.device("cpu"):
            model = holdfast.build(net)
        found.append(construct(model[0].weight.data, dtype=torch.float64))
        building.claim([model])
    assert torch.equal(*found)
    assert torch._C._len_torch_function_stack() == 0
