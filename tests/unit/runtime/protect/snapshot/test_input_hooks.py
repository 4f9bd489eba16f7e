"""The hooks see a model's inputs, and leave it fit for compiling, copying, pickling and scripting."""

import copy
import pickle

import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from holdfast.runtime.protect.snapshot.input_hooks import TrainingHook, watch_inputs


def compiled(model, **options):
    return torch.compile(model, backend="eager", **options)


@pytest.fixture(autouse=True)
def group():
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    torch.compiler.reset()
    dist.destroy_process_group()


@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.parametrize("wrap", [DistributedDataParallel, compiled])
def test_only_the_models_own_training_calls_are_seen(wrap):
    inner = torch.nn.Linear(2, 2)
    model = wrap(inner)
    x = torch.ones(2)
    seen = []
    watch_inputs([model, model, inner], TrainingHook(lambda _, inputs: seen.append(inputs)))
    model(input=x).sum().backward()
    with torch.no_grad():
        model(x)
    pickled = pickle.dumps(model)
    assert b"holdfast" not in pickled
    for other in (copy.deepcopy(model), pickle.loads(pickled), torch.jit._script.script(inner)):
        assert torch.equal(other(x), inner(x))
    assert seen == [[{"input": x}]]


@pytest.mark.parametrize("wrap", [DistributedDataParallel, compiled])
def test_a_compiled_step_is_compiled_once(wrap):
    model = wrap(torch.nn.Linear(2, 2))
    watch_inputs([model], hook := TrainingHook(lambda *_: None))
    twin = copy.deepcopy(model)
    step = compiled(lambda x: (model(x) + twin(x)).sum(), fullgraph=wrap is compiled)
    step(torch.ones(2)).backward()
    hook.is_on = False
    with torch.compiler.set_stance("fail_on_recompile"):
        step(torch.zeros(2)).backward()
