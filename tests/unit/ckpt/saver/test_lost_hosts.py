"""When a saver leads a checkpoint because hosts are missing."""

from types import SimpleNamespace

import pytest

from holdfast.ckpt.parity.placement.coverage import Coverage
from holdfast.ckpt.parity.reader import Survivors
from holdfast.ckpt.saver.lost_hosts import LostHosts
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.save_duty import HostList, SaveDuty

SILENT = Coverage(held={1: frozenset({7, 8})}, lost={0: frozenset({7})})
INTACT = Coverage(held={0: frozenset({7, 8}), 1: frozenset({6, 7})}, lost={0: frozenset({6})})


@pytest.mark.parametrize(
    ("duty", "coverage", "address", "saved", "step"),
    [
        (SaveDuty.STOPPING, SILENT, "senior", 0, 7),
        (SaveDuty.STOPPING, SILENT, "junior", 0, NO_STEP),
        (SaveDuty.STOPPING, SILENT, "senior", 7, NO_STEP),
        (SaveDuty.STOPPING, INTACT, "senior", 0, NO_STEP),
        (SaveDuty.WAITING, INTACT, "junior", 0, 7),
        (SaveDuty.CUT_OFF, SILENT, "senior", 0, 7),
        (SaveDuty.CUT_OFF, SILENT, "junior", 0, NO_STEP),
        (SaveDuty.NONE, SILENT, "senior", 0, NO_STEP),
    ],
)
def test_one_host_leads_and_a_stopped_one_only_if_it_must_decode(tmp_path, duty, coverage, address, saved, step):
    survivors = Survivors(("senior", "junior"), coverage)
    reader = SimpleNamespace(address=address, known=HostList(), survey=lambda _: survivors)
    hosts = LostHosts(reader, lambda: None, SimpleNamespace(duty=duty), tmp_path)
    assert hosts.step_to_save(range(2), saved) == step
