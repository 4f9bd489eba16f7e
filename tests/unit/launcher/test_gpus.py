"""The decisions of the agent and the coordinator that concern GPUs."""

import os
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest

from holdfast.launcher.agent.gpus import gpu_variables, nvml_name, place_variables, renumbering_variables
from holdfast.launcher.agent.ranks.failure_detector import Health, Sample, judge
from holdfast.launcher.agent.ranks.gpu_reclaim import GpuMemory, GpuReclaim
from holdfast.launcher.coordinator.state.hosts import assign
from holdfast.launcher.messages import Host
from holdfast.launcher.options import Limits
from holdfast.proto.lease import Phase

from support.waiting import wait_for

LIMITS = Limits()
LONG_NS = LIMITS.device_ns + 1
STALLED = Sample(hello=True, phase=Phase.SCRIPT, own_loop=True, device_stall_ns=LONG_NS)


@pytest.mark.parametrize("phase", [Phase.FORWARD, Phase.WAITING, Phase.RECOVERING])
def test_a_trainers_stalled_gpu_is_hung_after_the_limit(phase):
    sample = replace(STALLED, phase=phase, own_loop=False)
    assert (judge(sample, LIMITS).health, judge(sample, LIMITS).option) == (Health.HUNG, "--lease-device")
    assert judge(replace(sample, device_stall_ns=LIMITS.device_ns), LIMITS).health is Health.ALIVE
    assert judge(replace(sample, debugged=True), LIMITS).health is Health.ALIVE


@pytest.mark.parametrize("sample", [STALLED, replace(STALLED, phase=Phase.USER, own_loop=False)])
def test_a_gpu_in_the_users_code_is_left_to_the_coordinator(sample):
    assert judge(sample, LIMITS).health is Health.ALIVE


@pytest.mark.parametrize(
    ("gpus", "device", "placed"),
    [(4, "gpu", 0), (4, "", 0), (6, "gpu", 2), (8, "gpu", 4), (2, "gpu", 4), (4, "cpu", 4), (0, "", 4), (0, "gpu", 4)],
)
def test_ranks_that_had_their_own_gpus_are_spread_only_onto_free_ones(gpus, device, placed):
    hosts, holders = {0: Host(0, capacity=4, gpus=gpus)}, dict.fromkeys(range(4), 0)
    assert len(assign(range(4, 8), holders, hosts, spread=True, device=device)) == placed


def test_each_place_gets_its_own_gpu():
    visible = {"CUDA_VISIBLE_DEVICES": "4, GPU-ab"}
    assert place_variables(1, visible, virtual=False) == {"LOCAL_RANK": "1"}
    assert place_variables(1, visible, virtual=True) == {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": "GPU-ab"}
    assert place_variables(3, {}, virtual=True) == {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": "3"}


@pytest.mark.parametrize("others", [{}, {"CUDA_VISIBLE_DEVICES": "0,1,2"}])
def test_a_moved_rank_gets_its_gpu_in_the_variable_that_rocm_prefers(others, monkeypatch):
    monkeypatch.setattr("torch.version.hip", "7.0")
    agent = {"HIP_VISIBLE_DEVICES": "4, 5,6"} | others
    placed = place_variables(1, agent, virtual=True)
    assert placed == {"LOCAL_RANK": "0", "HIP_VISIBLE_DEVICES": "5", "CUDA_VISIBLE_DEVICES": "5"}
    renumbered = renumbering_variables(2, 0, 3, agent)
    assert renumbered == {"LOCAL_RANK": "0", "HIP_VISIBLE_DEVICES": "6,5,4", "CUDA_VISIBLE_DEVICES": "6,5,4"}
    assert [nvml_name(0, agent | changed) for changed in ({}, placed, renumbered)] == ["4", "5", "6"]


def test_on_rocm_a_gpu_is_chosen_among_those_of_rocr_and_named_as_on_its_host(monkeypatch):
    monkeypatch.setattr("torch.version.hip", "7.0")
    agent = {"ROCR_VISIBLE_DEVICES": "6,GPU-ab"}
    renumbered = renumbering_variables(1, 0, 2, agent)
    assert renumbered == {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": "1,0"}
    assert [nvml_name(0, agent), nvml_name(0, agent | renumbered)] == ["6", "GPU-ab"]


def test_the_variables_of_rocm_do_not_rename_nvidias_gpus(monkeypatch):
    monkeypatch.setattr("torch.version.hip", None)
    agent = {"CUDA_VISIBLE_DEVICES": "1,0", "HIP_VISIBLE_DEVICES": "4,5", "ROCR_VISIBLE_DEVICES": "6,7"}
    assert nvml_name(0, agent) == "1"
    assert renumbering_variables(1, 0, 2, agent) == {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": "0,1"}


@pytest.fixture
def used(monkeypatch):
    """The memory in use on two GPUs of 100 bytes, as a fake pynvml reports it."""
    used = [30, 0]
    nvml = SimpleNamespace(
        NVMLError=LookupError,
        nvmlInit=lambda: None,
        nvmlDeviceGetCount=lambda: 2,
        nvmlDeviceGetHandleByIndex=int,
        nvmlDeviceGetHandleByUUID={"GPU-a": 0, "GPU-b": 1}.__getitem__,
        nvmlDeviceGetIndex=int,
        nvmlDeviceGetMemoryInfo=lambda handle: SimpleNamespace(used=used[handle], total=100),
        nvmlDeviceGetComputeRunningProcesses=lambda handle: [],
    )
    monkeypatch.setitem(sys.modules, "pynvml", nvml)
    return used


def test_memory_is_freed_when_little_more_is_in_use_than_at_the_start(used):
    memory = GpuMemory()
    used[:] = 35, 35
    assert [memory.is_freed(name) for name in ("0", "1", "GPU-a", "GPU-b", "MIG-c")] == [True, False, True, False, True]
    assert [nvml_name(1, {}), nvml_name(1, {"CUDA_VISIBLE_DEVICES": "3,GPU-b"})] == ["1", "GPU-b"]


def test_a_replacement_waits_for_the_old_process_and_for_its_memory(used):
    reclaim, exited = GpuReclaim(), []
    used[1] = 90
    process = SimpleNamespace(pid=7, poll=lambda: 0 if exited else None)
    reclaim.begin(0, process, "1", lambda: True)
    reclaim.begin(1, process, "1", lambda: False)
    assert [reclaim.is_over(slot) for slot in range(3)] == [False, False, True]
    exited.append(True)
    wait_for(lambda: reclaim.is_over(0), 20, "the shared GPU")
    assert not reclaim.is_over(1)
    used[1] = 0
    wait_for(lambda: reclaim.is_over(1), 20, "the freed GPU")


@pytest.mark.parametrize(
    ("total", "listed", "freed"),
    [(60, {8: 30}, True), (90, {8: 30, 7: 30}, False), (90, {8: 30}, False)],
    ids=["only the standby is left", "the rank is still listed", "the driver still holds the rank's memory"],
)
def test_a_standbys_memory_is_not_waited_for(used, total, listed, freed):
    processes = [SimpleNamespace(pid=1, usedGpuMemory=30)]  # of another job
    sys.modules["pynvml"].nvmlDeviceGetComputeRunningProcesses = lambda handle: processes
    memory = GpuMemory()
    used[0] = total
    processes += [SimpleNamespace(pid=pid, usedGpuMemory=nbytes) for pid, nbytes in listed.items()]
    assert memory.is_freed("0", 7, shared=True) is freed


@pytest.mark.parametrize(
    ("listed", "freed"),
    [(os.getpid(), True), (7, False), (1 << 30, False)],
    ids=["another job", "the rank itself", "an id of the container's host"],
)
def test_the_memory_of_a_job_that_has_started_later_is_not_waited_for(used, listed, freed):
    memory = GpuMemory()
    used[1] = 60
    process = SimpleNamespace(pid=listed, usedGpuMemory=60)
    sys.modules["pynvml"].nvmlDeviceGetComputeRunningProcesses = lambda handle: [process]
    assert memory.is_freed("1", 7) is freed


@pytest.mark.parametrize(
    ("agent", "copy_queues"),
    [
        ({}, None),
        ({"CUDA_DEVICE_MAX_CONNECTIONS": "32"}, None),
        ({"CUDA_DEVICE_MAX_CONNECTIONS": "1"}, "8"),
        ({"CUDA_DEVICE_MAX_CONNECTIONS": "1", "CUDA_DEVICE_MAX_COPY_CONNECTIONS": "1"}, "1"),
    ],
)
def test_copies_keep_their_own_queues_if_kernels_get_only_one(agent, copy_queues):
    assert gpu_variables(agent).get("CUDA_DEVICE_MAX_COPY_CONNECTIONS") == copy_queues


def test_a_replacement_starts_at_the_deadline_even_if_the_gpu_is_in_use(used, capfd):
    reclaim = GpuReclaim(patience_s=0)
    reclaim.begin(0, SimpleNamespace(pid=7, poll=lambda: None), "0", lambda: False)
    assert reclaim.is_over(0)
    assert "still in use" in capfd.readouterr().err
