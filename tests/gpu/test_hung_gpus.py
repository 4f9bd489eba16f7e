"""A hung GPU stalls all the others. The job finds it, and ends with the bits of an uninterrupted run."""

import pytest

from support import gpu_jobs
from support.cuda_mock.controls import IS_MOCKED
from support.gpu_jobs import assert_same, events, run
from support.gpus import has_gpus, has_idle_gpus, require_gpus, uuid_of
from support.scenarios import Scenarios, Scripted
from support.variants import LONG, long_except

KINDS = ("ddp", "fsdp", "trainer")
LEASE = ("--lease-device", "3")
uninterrupted = gpu_jobs.uninterrupted
pytestmark = pytest.mark.slow("each hang lasts for a lease, and each probe imports torch")


SPIN = "spin:1:19"
GIL = Scripted(arguments=("slow_c_call:0:5", SPIN))
RESET = Scripted(arguments=("reset:1:23", "reset:0:27"), recoveries=2)
SCENARIOS = {
    "ddp": {"gil": GIL, "reset": RESET},
    "fsdp": {"gil": GIL, "reset": RESET},
    "trainer": {"gil": GIL, "reset": RESET} if LONG else {"reset": RESET},
}


@pytest.fixture(scope="module")
def scenario(pytestconfig, tmp_path_factory):
    def job(kind, faults):
        if not IS_MOCKED or not has_gpus(4):  # Only a mock can ask for a reset, and each uses up a GPU.
            faults.pop("reset", None)
        if "gil" in faults and not has_idle_gpus(2):  # NVML counts the work of all processes.
            faults["gil"] = Scripted(arguments=(SPIN,))
        return gpu_jobs.run_scenario(tmp_path_factory.mktemp(kind), 2, LEASE, (kind,), faults)

    pytest.importorskip("pynvml")
    return Scenarios(pytestconfig, SCENARIOS, job)


@pytest.mark.parametrize("kind", long_except(KINDS, "ddp", "trainer"))
@pytest.mark.parametrize("fault", long_except(("reset", "hung"), "reset"))
def test_each_gpu_in_turn_hangs_and_fails_its_check(kind, fault, uninterrupted, scenario, tmp_path, mock):
    """Either NVML asks for a reset, or the probe hangs too. Each uses up the spare GPUs, so it needs its own job."""
    if fault == "reset":
        _, ended = scenario(kind, "reset")
    else:
        ended = run(tmp_path, 2, LEASE, (kind, "--fail", "hung:1:19", "hung:0:23"))
    assert events(ended, "device_excluded", "device") == [uuid_of(1), uuid_of(0)], ended.err
    assert "no result within" in ended.err if fault == "hung" else "asks for a reset" in ended.err
    assert_same(ended, uninterrupted(kind))


@pytest.mark.parametrize("kind", long_except(KINDS, "fsdp"))
@pytest.mark.parametrize("backend", long_except(("second", "first", "wrapped"), "second"))
def test_a_gpu_that_passes_its_check_is_found_because_it_starts_no_collective(kind, backend, uninterrupted, tmp_path):
    """With either of torch's NCCL backends, if it has both. --warm-standbys wraps the second's groups."""
    require_gpus(3, "the rank moves to a free one")
    options = (*LEASE, "--warm-standbys") if backend == "wrapped" else LEASE
    variables = {"TORCH_DIST_USE_NCCL2": "0" if backend == "first" else "1"}
    ended = run(tmp_path, 2, options, (kind, "--fail", "flaky:1:19"), **variables)
    assert set(events(ended, "rank_lost", "rank")) == {1}, ended.err
    assert events(ended, "device_excluded", "device") == [uuid_of(1)], ended.err
    assert_same(ended, uninterrupted(kind))


@pytest.mark.parametrize("kind", long_except(KINDS, "ddp"))
def test_a_rank_that_holds_the_gil_is_hung_only_if_its_gpu_has_work(kind, uninterrupted, scenario):
    episode, ended = scenario(kind, "gil")
    assert [step > 10 for step in episode.of("hang", "step")] == [True], ended.err
    assert [step > 10 for step in episode.of("recovery", "resume_step")] == [True], ended.err
    assert episode.of("device_excluded") == []
    assert_same(ended, uninterrupted(kind))
