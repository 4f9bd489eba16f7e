"""Tensors in a snapshot's metadata return in the layout that they had."""

import torch

from holdfast.ckpt.memory.metadata import decode, encode
from holdfast.runtime.base.device.placement import on_devices, with_devices

CPU = [torch.device("cpu")]


def test_the_tensors_inside_an_optimizers_state_keep_their_strides():
    kept = [torch.linalg.qr(torch.randn(3, 3))[0], torch.randn(2, 3, 4).permute(1, 2, 0), torch.randn(2, 3)]
    coded, tensors = encode(with_devices({"scalars": {"w": {"Q": kept, "n": 1}}}, CPU), is_tensor=torch.is_tensor)
    stored = decode(coded, [tensor.contiguous() for _, tensor in tensors])
    restored = on_devices(stored, CPU)["scalars"]["w"]["Q"]
    torch.testing.assert_close(restored, kept, rtol=0, atol=0, check_stride=True)


def test_contiguous_state_adds_nothing_to_the_metadata():
    assert list(with_devices({"scalars": {"w": {"Q": [torch.ones(2, 2)]}}}, CPU)) == ["scalars"]
