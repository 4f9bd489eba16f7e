"""Activations are sent with their shapes, which may differ for every microbatch."""

import pytest
import torch

from holdfast.proto.errors import ConfigError
from holdfast.runtime.trainer.comm.activations import HEADER_TENSORS, Wire
from holdfast.runtime.trainer.pipeline.swapped_plan import swapped_plan

from support.fake_group import FakeNetwork

PLAN = swapped_plan(layers=6, blocks=range(1, 5), stages=4, replicas=1, microbatches=4)
CPU = torch.device("cpu")


def pair(post: FakeNetwork) -> tuple[Wire, Wire]:
    first, second = (Wire(post.group(rank), PLAN, CPU) for rank in (0, 1))
    return first, second


def cross(wires: tuple[Wire, Wire], microbatch: int, *tensors: torch.Tensor) -> None:
    """Send the tensors at hop 0, and check that they arrive."""
    first, second = wires
    first.send_forward(tensors, 1, microbatch, 0)
    received, grads = zip(*second.wait(second.receive_forward(0, microbatch, 0)), strict=True)
    assert list(grads) == [tensor.requires_grad for tensor in tensors]
    assert all(torch.equal(one, other) for one, other in zip(received, tensors, strict=True))
    assert [tensor.dtype for tensor in received] == [tensor.dtype for tensor in tensors]


def test_two_paths_may_send_different_tensors_at_one_hop_between_two_ranks() -> None:
    """Hop 0 ends after a frozen embedding in odd microbatches, and after a block in even ones."""
    post = FakeNetwork()
    wires = pair(post)
    for microbatch, tensor in ((1, torch.rand(5)), (0, torch.rand(2, 3, requires_grad=True))) * 2:
        cross(wires, microbatch, tensor)
    assert not any(post.boxes.values())


def test_microbatches_of_any_length_cross_whatever_was_seen_before() -> None:
    """Covers shorter, longer and empty tensors and different numbers of dims, in the first run and in later ones."""
    post = FakeNetwork()
    wires = pair(post)
    shapes = [(2, 3), (2, 1), (2, 9), (0, 3), (4,), (2, 3, 5), ()]
    for step in (1, 2, 3):
        for number, shape in enumerate(shapes):
            words = torch.randint(9, (2, number + step))
            cross(wires, 2 * (number % 2), torch.rand(shape, requires_grad=True), words)
    assert not any(post.boxes.values()), "something was sent that nobody took"


def test_more_tensors_cross_than_the_header_describes() -> None:
    cross(pair(FakeNetwork()), 0, *(torch.rand(index) for index in range(HEADER_TENSORS + 5)))


def test_dtypes_and_the_number_of_tensors_may_change() -> None:
    wires = pair(FakeNetwork())
    cross(wires, 0, torch.rand(2, 3))
    cross(wires, 0, torch.ones(2, dtype=torch.int64), torch.rand(2))


def test_unsupported_tensors_are_rejected_with_a_message() -> None:
    first = pair(FakeNetwork())[0]
    with pytest.raises(ConfigError, match="at most 8 dimensions"):
        first.send_forward((torch.rand([1] * 9),), 1, 1, 0)
    with pytest.raises(ConfigError, match="float8_e5m2, which cannot be sent"):
        first.send_forward((torch.ones(2).to(torch.float8_e5m2),), 1, 1, 1)
