"""A model's DDP wrapper is found although the framework that has created it does not keep it."""

from collections.abc import Iterator

import pytest
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from holdfast.runtime.protect.frameworks.ddp_wrappers import with_wrappers


@pytest.fixture(autouse=True)
def group() -> Iterator[None]:
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    yield
    dist.destroy_process_group()


def test_a_model_is_replaced_by_its_living_wrapper() -> None:
    model = nn.Linear(1, 1)
    frozen = nn.Linear(1, 1)
    discarded = DistributedDataParallel(model)
    vars(discarded)["cycle"] = discarded
    wrapper = DistributedDataParallel(model)
    del discarded
    assert with_wrappers([model, frozen], []) == [wrapper, frozen]


def test_a_wrapper_that_the_script_passes_is_not_listed_twice() -> None:
    model = nn.Linear(1, 1)
    assert with_wrappers([model], [None, nn.Sequential(DistributedDataParallel(model))]) == [model]
