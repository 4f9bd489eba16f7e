"""The probe judges a GPU by what NVML and sysfs show, compared with what the agent has seen before."""

import sys

import pytest

from holdfast.launcher.agent.ranks import device_probe

from support import jobs

SCRIPT = """
import os, sys, time, torch
from pathlib import Path
from holdfast.launcher.agent.ranks import device_probe
from holdfast.launcher.agent.ranks.gpu_watch import GpuWatch
from support.cuda_mock.controls import damage

def occupy():
    ready = os.pipe()
    end = os.pipe()
    if not os.fork():
        os.close(end[1])
        torch.cuda.set_device(1)
        os.write(ready[1], b".")
        os._exit(len(os.read(end[0], 1)))
    os.read(ready[0], 1)

def xid(number):
    damage(1, "xid", number)
    while not watch._xids:
        time.sleep(0.01)

device_probe.INFINIBAND = Path()
(port := Path("mlx5_0/ports/1/state")).parent.mkdir(parents=True)
port.write_text("4: ACTIVE")
{before}
watch = GpuWatch()
{during}
sys.argv[1:] = [*watch.probe_options("1", uses_network=True), "--gpu", "1"]
sys.exit(device_probe.main())
"""


@pytest.mark.parametrize(
    ("before", "during", "found"),
    [
        ("", "damage(1, 'reset')", "the driver asks for a reset"),
        ("", "damage(1, 'ecc')", "uncorrectable ECC error"),
        ("", "xid(79)", "Xid 79"),
        ("", "damage(1, 'nvlink')", "NVLink 1 has gone down"),
        ("", "port.write_text('1: DOWN')", "RDMA port mlx5_0:1 has gone down"),
        ("damage(1, 'exclusive')", "damage(1, 'busy')", "busy or unavailable"),
        ("damage(1, 'exclusive'); occupy()", "damage(1, 'busy')", ""),
        ("damage(1, 'nvlink'); port.write_text('1: DOWN')", "damage(0, 'reset'); xid(31)", ""),
    ],
)
def test_only_a_fault_of_this_gpu_or_its_links_fails_the_probe(mock, tmp_path, before, during, found):
    (tmp_path / "probe.py").write_text(SCRIPT.format(before=before, during=during))
    ended = jobs.execute(tmp_path, [sys.executable, "probe.py"])
    assert ended.code == bool(found), ended.err
    assert (found or device_probe.TESTING) in ended.out.splitlines()[-1]
