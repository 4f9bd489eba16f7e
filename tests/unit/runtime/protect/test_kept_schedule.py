"""A job that keeps its global batch notices a schedule that differs from its checkpoint's."""

import pytest
import torch
from torch.optim.lr_scheduler import CosineAnnealingLR, LambdaLR

from holdfast.proto.errors import ConfigError
from holdfast.runtime.protect.kept_schedule import check_schedule
from holdfast.runtime.protect.state.script_state import ScriptState

from support.keeping import Keeper, save

SCHEDULES = {
    "function": lambda optimizer, total: LambdaLR(optimizer, lambda step: 1 - step / total),
    "setting": CosineAnnealingLR,
    "still warming up": lambda optimizer, total: LambdaLR(optimizer, lambda step: min(step / 4, 2 - step / total)),
}


def script(kind, total):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    objects = {"model": model, "optimizer": optimizer, "scheduler": SCHEDULES[kind](optimizer, total)}
    return ScriptState(objects, rank=0, world_size=1, device=torch.device("cpu"))


@pytest.mark.parametrize("kind", SCHEDULES)
def test_another_schedule_is_reported_and_refused_only_if_it_misses_the_saved_rate(host, tmp_path, kind):
    state = script(kind, 10)
    for state.step in (1, 2):
        state.optimizers[0].step()
        state.others["scheduler"].step()
    Keeper(state, 0, 1, host.manager_socket).keep()
    path = save(host.manager_socket, 2, 1, tmp_path)

    def warnings(total, *, may_refuse):
        resumed = script(kind, total)
        Keeper(resumed, 0, 1, "").resume(2, path)
        found = []
        check_schedule(resumed, found.append, may_refuse=may_refuse)
        return found

    assert warnings(10, may_refuse=True) == []
    (warning,) = warnings(20, may_refuse=kind == "still warming up")
    assert "len(loader)" in warning
    if kind != "still warming up":
        with pytest.raises(ConfigError, match=r"the rate after step 2 was 0\.0[89].*--resume PATH"):
            warnings(20, may_refuse=True)


def test_a_function_of_the_loops_variable_is_no_changed_schedule(host, tmp_path, monkeypatch):
    loop = {"epoch": 0}
    monkeypatch.setitem(SCHEDULES, "loop", lambda optimizer, _: LambdaLR(optimizer, lambda _: 0.5 ** loop["epoch"]))
    state = script("loop", 0)
    state.step = loop["epoch"] = 1
    state.optimizers[0].step()
    state.others["scheduler"].step()
    Keeper(state, 0, 1, host.manager_socket).keep()
    path = save(host.manager_socket, 1, 1, tmp_path)
    loop["epoch"] = 0
    resumed = script("loop", 0)
    Keeper(resumed, 0, 1, "").resume(1, path)
    found = []
    check_schedule(resumed, found.append, may_refuse=True)
    assert found == []
