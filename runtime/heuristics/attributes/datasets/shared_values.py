"""Values in shared memory. Other processes write to them at any time, so they have no state that belongs to a step."""

import ctypes
from collections.abc import Callable
from functools import partial
from multiprocessing.managers import DictProxy, ListProxy
from multiprocessing.shared_memory import SharedMemory
from multiprocessing.sharedctypes import SynchronizedBase
from typing import Any, Final

import numpy as np
import torch

from ....base.state.inspection import few_items, is_of
from ....protect.data.encoded_values import is_raw_shared, is_shared

SAMPLED: Final = 256
"""The number of an array's elements that stand for all of them."""
_STRIDE: Final = 2_654_435_761
"""A large prime, so that the sampled elements fall into all rows and columns."""

Probe = Callable[[], list[str]]
"""Reads a sample of a shared value. That of a single number has one item."""


def probes_of(value: Any, depth: int = 2) -> list[Probe]:
    """A probe for each shared value that this one is or contains."""
    if is_of(value, SynchronizedBase):
        value = value.get_obj()
    if is_raw_shared(value):
        value = np.ctypeslib.as_array(value) if is_of(value, ctypes.Array) else np.asarray(memoryview(value))
        return [partial(_sample_array, value)]
    if is_of(value, SharedMemory):  # A lasting view would keep the script from closing it.
        return [lambda: _sample_array(np.frombuffer(value.buf or b"", np.uint8))]
    if is_of(value, (DictProxy, ListProxy)):
        return [partial(_sample_proxy, value)]
    if is_shared(value):
        return [partial(_sample_array, value)]
    return [probe for _, item in few_items(value) if depth for probe in probes_of(item, depth - 1)]


def _sample_array(array: Any) -> list[str]:
    size = array.numel() if isinstance(array, torch.Tensor) else array.size
    places = np.arange(min(size, SAMPLED)) * _STRIDE % max(size, 1)
    sample = array.detach().take(torch.from_numpy(places)) if isinstance(array, torch.Tensor) else array.flat[places]
    return list(map(repr, sample.tolist()))


def _sample_proxy(proxy: Any) -> list[str]:
    """A manager's container fills up by growing, or by replacing None."""
    length = len(proxy)
    is_blank = is_of(proxy, ListProxy) and length and proxy[0] is None
    return [str(length), str(is_blank)]
