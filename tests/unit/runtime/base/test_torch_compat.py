"""One test for each patch of torch, which fails if torch changes the internals that the patch relies on."""

import inspect

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.nn.parallel import DistributedDataParallel
from torch.overrides import TorchFunctionMode, _get_current_function_mode_stack
from torch.utils.data import DataLoader, dataloader, get_worker_info

from holdfast.runtime.base import torch_compat

pytestmark = pytest.mark.filterwarnings("ignore:This DataLoader will create")


@pytest.fixture
def wrap():
    """Returns a function that wraps a new model of three 16 kB matrices in DDP, with room for one in each bucket."""

    def make(**options):
        model = nn.Sequential(*(nn.Linear(64, 64, bias=False) for _ in range(3)))
        return DistributedDataParallel(model, bucket_cap_mb=0.01, **options)

    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield make
    dist.destroy_process_group()


def train(ddp, steps=3):
    for _ in range(steps):
        ddp(torch.ones(1, 64)).sum().backward()


def buckets(ddp):
    """The layer numbers of the parameters in each bucket."""
    numbers = {parameter: number for number, parameter in enumerate(ddp.parameters())}
    return [[numbers[one] for one in bucket.parameters()] for bucket in ddp.reducer._get_zeros_like_grad_buckets()]


def test_ddp_has_buckets_unless_it_delays_all_gradients(wrap):
    assert torch_compat.has_buckets(wrap())
    model = nn.Sequential(layer := nn.Linear(2, 2))
    layer.bias.requires_grad_(False)  # DDP needs one parameter that is not delayed.
    delayed = {"delay_all_reduce_named_params": [("0.weight", layer.weight)], "param_to_hook_all_reduce": layer.weight}
    assert not torch_compat.has_buckets(DistributedDataParallel(model, **delayed))


def test_frozen_buckets_are_not_rebuilt_but_others_are(wrap):
    frozen, plain = wrap(), wrap()
    initial = buckets(frozen)
    torch_compat.freeze_buckets(frozen)
    train(frozen)
    train(plain)
    assert buckets(frozen) == initial != buckets(plain)


@pytest.mark.parametrize("static_graph", [False, True])
def test_rebuilt_buckets_are_final_before_the_first_step(wrap, static_graph):
    ddp = wrap(static_graph=static_graph)
    torch_compat.rebuild_buckets(ddp)
    assert buckets(ddp) == [[2], [1], [0]]
    train(ddp)
    assert buckets(ddp) == [[2], [1], [0]]


def test_a_static_graph_that_has_run_gets_its_new_reducer_at_the_next_forward(wrap):
    ddp = wrap(static_graph=True)
    train(ddp, steps=1)
    old = ddp.reducer
    torch_compat.rebuild_buckets(ddp)
    assert ddp.reducer is old
    train(ddp, steps=1)
    assert ddp.reducer is not old
    assert buckets(ddp) == [[2], [1], [0]]


def test_a_rebuild_keeps_the_communication_hook_and_the_set_of_reduced_parameters(wrap):
    def hook(state, bucket):
        state.append(bucket.index())
        return allreduce_hook(None, bucket)

    ddp, calls = wrap(), []
    ddp.register_comm_hook(calls, hook)
    ddp.module[0].requires_grad_(False)
    torch_compat.rebuild_buckets(ddp)
    assert not ddp.module[0].weight.requires_grad
    ddp.module[0].requires_grad_(True)
    train(ddp, steps=1)
    assert torch_compat.comm_hook_states(ddp) == [calls] == [[0, 1, 2]]


def test_a_rebuild_keeps_a_built_in_communication_hook(wrap):
    ddp = wrap()
    ddp._register_builtin_comm_hook(dist.BuiltinCommHookType.FP16_COMPRESS)
    torch_compat.rebuild_buckets(ddp)
    ddp(torch.full((1, 64), 1 / 3)).sum().backward()
    assert all(torch.equal(one.grad, one.grad.half().float()) for one in ddp.parameters())


def test_the_broadcast_writes_to_the_tensors(wrap):
    tensors = [torch.ones(2), torch.ones(3, 2).t(), torch.ones((), dtype=torch.bool)]
    torch_compat.broadcast_as_ddp(wrap(), tensors)
    assert all(one._version > 0 and one.eq(1).all() for one in tensors)


class WorkerInfo:
    """A dataset whose only sample is an attribute of get_worker_info()."""

    def __init__(self, attribute):
        self._attribute = attribute

    def __len__(self):
        return 1

    def __getitem__(self, index):
        return getattr(get_worker_info(), self._attribute)


def test_a_chosen_base_seed_reaches_the_workers_and_nothing_is_drawn(monkeypatch):
    base = dataloader._BaseDataLoaderIter
    monkeypatch.setattr(base, "__init__", base.__init__)  # Undoes the patch after the test.
    seeds, started = [None, 1234], []
    torch_compat.hook_base_seed(lambda _: seeds.pop(), lambda _, iterator: started.append(iterator._base_seed))
    loader = DataLoader(WorkerInfo("seed"), batch_size=None, num_workers=1, multiprocessing_context="fork")
    before = torch.get_rng_state()
    assert list(loader) == started == [1234]
    assert torch.equal(torch.get_rng_state(), before)
    assert list(loader) == started[1:]
    assert not torch.equal(torch.get_rng_state(), before)


def test_new_loaders_are_reported_and_the_constructor_keeps_its_signature(monkeypatch):
    monkeypatch.setattr(DataLoader, "__init__", DataLoader.__init__)  # Undoes the patch after the test.
    signature, created = inspect.signature(DataLoader.__init__), []
    torch_compat.hook_loader_creation(created.append)
    assert [DataLoader([1])] == created
    assert inspect.signature(DataLoader.__init__) == signature


def test_a_replaced_iterator_leaves_the_persistent_workers_running():
    loader = DataLoader([1], batch_size=None, num_workers=1, persistent_workers=True)
    running = iter(loader)
    with torch_compat.iterator_replaced(loader, lambda: iter(["replaced"])):
        assert list(loader) == ["replaced"]
    assert iter(loader) is running


def test_dropped_persistent_workers_are_started_again():
    loader = DataLoader([1], batch_size=None, num_workers=1, persistent_workers=True)
    running = iter(loader)
    torch_compat.drop_persistent_workers(loader)
    assert iter(loader) is not running


def test_a_worker_reports_the_dataset_that_was_set():
    options = {"batch_size": None, "num_workers": 1, "worker_init_fn": lambda _: torch_compat.set_worker_dataset("set")}
    assert list(DataLoader(WorkerInfo("dataset"), **options, multiprocessing_context="fork")) == ["set"]


def test_the_outermost_mode_outlives_open_blocks_and_stays_above_the_default_device():
    class Outer(TorchFunctionMode):
        pass

    class Inner(TorchFunctionMode):
        pass

    def stack():
        return [type(mode).__name__ for mode in _get_current_function_mode_stack()]

    torch.set_default_device("cpu")
    try:
        with Inner():
            torch_compat.set_outermost_mode(Outer, on=True)
            assert stack() == ["DeviceContext", "Outer", "Inner"]
        assert stack() == ["DeviceContext", "Outer"]
    finally:
        torch_compat.set_outermost_mode(Outer, on=False)
        torch.set_default_device(None)
    assert stack() == []


def test_a_write_with_preserved_versions_does_not_count():
    tensor = torch.zeros(1)
    with torch_compat.versions_preserved([tensor]):
        tensor.add_(1)
    assert (tensor.item(), tensor._version) == (1, 0)


def test_a_module_can_hold_plain_tensors_as_parameters():
    tensors = [torch.zeros(1, requires_grad=True), nn.Parameter(torch.zeros(1))]
    named = [(name, id(one)) for name, one in torch_compat.module_of(tensors).named_parameters()]
    assert named == [("0", id(tensors[0])), ("1", id(tensors[1]))]
