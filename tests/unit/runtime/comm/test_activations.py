"""Activations are sent with their shapes, which may differ for every microbatch."""

from __future__ import annotations

import pytest
import torch

from holdfast.proto.errors import ConfigError
from holdfast.runtime.comm.activations import HEADER_TENSORS, Wire
from holdfast.runtime.pipeline.swapped_plan import swapped_plan

from support.fake_group import FakeNetwork

PLAN = swapped_plan(layers=6, blocks=range(1, 5), stages=4, replicas=1, microbatches=4)
CPU = torch.device("cpu")


def pair(post: FakeNetwork) -> tuple[Wire, Wire]:
    first, second = (Wire(post.group(rank), PLAN, CPU) for rank in (0, 1))
    return first, second


def cross(wires: tuple[Wire, Wire], step: int, microbatch: int, *tensors: torch.Tensor) -> None:
    """Send the tensors at hop 0, and check that they arrive."""
    first, second = wires
    first.send_forward(tensors, 1, step, microbatch, 0)
    received, grads = second.wait_forward(second.receive_forward(0, step, microbatch, 0))
    assert grads == [tensor.requires_grad for tensor in tensors]
    assert all(torch.equal(one, other) for one, other in zip(received, tensors, strict=True))
    assert [tensor.dtype for tensor in received] == [tensor.dtype for tensor in tensors]


def test_two_paths_may_send_different_tensors_at_one_hop_between_two_ranks() -> None:
    """Hop 0 ends after a frozen embedding in odd microbatches, and after a block in even ones."""
    post = FakeNetwork()
    wires = pair(post)
    for microbatch, tensor in ((1, torch.rand(5)), (0, torch.rand(2, 3, requires_grad=True))) * 2:
        cross(wires, 1, microbatch, tensor)
    assert not any(post.boxes.values())


def test_microbatches_of_any_length_cross_whatever_was_seen_before() -> None:
    """Covers shorter, longer and empty tensors and different numbers of dims, in the first run and in later ones."""
    post = FakeNetwork()
    wires = pair(post)
    shapes = [(2, 3), (2, 1), (2, 9), (0, 3), (4,), (2, 3, 5), ()]
    for step in (1, 2, 3):
        for wire in wires:
            wire.begin()
        for number, shape in enumerate(shapes):
            words = torch.randint(9, (2, number + step))
            cross(wires, step, 2 * (number % 2), torch.rand(shape, requires_grad=True), words)
    assert not any(post.boxes.values()), "something was sent that nobody took"


def test_a_known_shape_is_received_into_a_buffer_that_was_posted_in_advance() -> None:
    post = FakeNetwork()
    wires = pair(post)
    cross(wires, 1, 0, torch.rand(7, 3))
    for wire in wires:
        wire.begin()
    before = dict(post.nbytes)
    wires[0].send_forward((torch.rand(7, 3),), 1, 2, 0, 0)
    assert [box[0].numel() for (_, _, tag), box in sorted(post.boxes.items()) if box and tag % 4 == 0] == [21]
    wires[1].wait_forward(wires[1].receive_forward(0, 2, 0, 0))
    assert post.nbytes[0, 1] == 2 * before[0, 1], "not a byte more than in the first run"


def test_more_tensors_cross_than_the_header_describes() -> None:
    first, second = pair(FakeNetwork())
    for step, longer in ((1, 0), (2, 3)):
        sent = tuple(torch.rand(index + longer) for index in range(HEADER_TENSORS + 5))
        for wire in (first, second):
            wire.begin()
        first.send_forward(sent, 1, step, 0, 0)
        received, _ = second.wait_forward(second.receive_forward(0, step, 0, 0))
        assert [tensor.tolist() for tensor in received] == [tensor.tolist() for tensor in sent]


def test_unsupported_tensors_are_rejected_with_a_message() -> None:
    first = pair(FakeNetwork())[0]
    first.send_forward((torch.rand(2, 3),), 1, 1, 0, 0)
    with pytest.raises(ConfigError, match=r"microbatch 2 leaves hop 0 as int64\[2\], but .* different dtypes"):
        first.send_forward((torch.ones(2, dtype=torch.int64),), 1, 1, 2, 0)
    with pytest.raises(ConfigError, match="a different number of tensors"):
        first.send_forward((torch.rand(2), torch.rand(2)), 1, 1, 2, 0)
    with pytest.raises(ConfigError, match="at most 8 dimensions"):
        first.send_forward((torch.rand([1] * 9),), 1, 1, 1, 0)
    with pytest.raises(ConfigError, match="float8_e5m2, which cannot be sent"):
        first.send_forward((torch.ones(2).to(torch.float8_e5m2),), 1, 1, 1, 1)
