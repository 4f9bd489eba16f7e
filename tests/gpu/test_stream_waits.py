"""Each of the snapshot path's waits for a stream. Without its wait, a test here reads what the device had before."""

import math
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
import torch

from holdfast.runtime.base.device import backend
from holdfast.runtime.base.guard.finite import FiniteCheck
from holdfast.runtime.base.snapshot.just_in_time import JustInTime
from holdfast.runtime.base.state.owner import Entry


@pytest.fixture
def weight(mock):
    """A zero whose update to infinity is queued, and runs only when something waits for it."""
    weight = torch.zeros(1, device="cuda:1")
    torch.cuda.synchronize(1)
    with mock.lag(60_000), torch.cuda.stream(torch.cuda.Stream(1)):
        yield weight.add_(math.inf)


@pytest.mark.parametrize("index", [1, 0], ids=["on the state's device", "moved to another"])
def test_a_copy_follows_the_update_and_is_complete_on_return(weight, index):
    device = backend.GpuDevice(torch.device("cuda", index))
    copy = backend.pinned_like(weight).zero_()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(device.copy_to_host, [copy], [weight], device.mark()).result()
    assert copy.item() == math.inf


def test_the_checks_of_the_copy_thread_follow_the_update(weight):
    device = backend.device_of([weight])
    with device.after(device.mark()):
        assert weight.item() == math.inf


def test_the_scan_for_infinities_follows_the_update(weight):
    entries = [Entry("0.weight", "weight", weight)]
    assert len(FiniteCheck(lambda step, entry: entry).nonfinite(entries, backend.device_of([weight]).mark())) == 1


def test_a_recorded_step_is_held_until_the_device_has_reached_the_next_update(weight):
    held = JustInTime(Mock(), backend.device_of([weight]), Mock())
    held._deferred = held._label = Mock()
    held.release()
    assert torch.cuda.current_stream().query()
