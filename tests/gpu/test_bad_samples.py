"""A sample that ends its process with a device's error is skipped as on a CPU, but only on a healthy device."""

from pathlib import Path

import pytest
import torch

from support import jobs
from support.gpu_jobs import events
from support.gpus import uuid_of

SCRIPT = Path(jobs.__file__).parent / "scripts" / "bad_token.py"
APIS = ("protect", "trainer")
SKIP = ("--skip-bad-steps", "3")
SAMPLES = {"protect": [77, 79], "trainer": [76, 77, 78, 79]}
"""Those of step 20, on the rank that computes sample 77."""
pytestmark = [pytest.mark.long, pytest.mark.slow("two restarts and two probes, each of which imports torch")]


def run(folder, api, options, *arguments, **variables):
    return jobs.job(folder, 2, SCRIPT, api, "--out", "out", *arguments, options=options, env=variables)


def skips(ended):
    redone = [event for event in ended.events if event["event"] == "step_redone" and event["cause"] == "data"]
    return [(event["step"], event["samples"], event["action"]) for event in redone]


def assert_same(ended, reference):
    assert (ended.code, reference.code) == (0, 0), ended.err + reference.err
    torch.testing.assert_close(ended.state(), reference.state(), rtol=0, atol=0)


@pytest.fixture(scope="module")
def without_step(tmp_path_factory):
    """Jobs with intact samples that omit step 20."""
    return {api: run(tmp_path_factory.mktemp(api), api, ("--skip-steps", "20:20")) for api in APIS}


@pytest.mark.parametrize("api", APIS)
@pytest.mark.parametrize("error", ["token", "memory", "watchdog"])
def test_the_step_is_skipped_and_no_device_is_blamed(api, error, without_step, tmp_path):
    ended = run(tmp_path, api, SKIP, "--bad", "77", "--error", error)
    assert skips(ended) == [(20, SAMPLES[api], "skipped")], ended.err
    assert not [event for event in ended.events if event["event"].startswith("device_")]
    assert_same(ended, without_step[api])


@pytest.mark.parametrize("api", APIS)
def test_the_first_step_and_successive_steps_on_both_ranks_are_skipped_as_on_a_cpu(mock, api, tmp_path):
    """The kernels of the mocks are those of the CPU."""
    arguments = ("--bad", "1", "76", "77", "82")
    ended = run(tmp_path / "gpu", api, SKIP, *arguments)
    on_cpu = run(tmp_path / "cpu", api, SKIP, *arguments, CUDA_VISIBLE_DEVICES="")
    assert "IndexError" in on_cpu.err
    assert [step for step, _, _ in skips(ended)] == [step for step, _, _ in skips(on_cpu)] == [1, 20, 21], ended.err
    assert_same(ended, on_cpu)


def test_a_requested_skip_passes_over_the_batch(without_step, tmp_path):
    """A Trainer does not compute such a step at all."""
    ended = run(tmp_path, "protect", ("--skip-steps", "20:20"), "--bad", "77")
    assert_same(ended, without_step["protect"])


@pytest.mark.parametrize("api", APIS)
def test_the_job_ends_when_the_skips_are_used_up(api, tmp_path):
    ended = run(tmp_path, api, ("--skip-bad-steps", "1"), "--bad", "9", "77")
    assert ended.code == 1, ended.err
    assert skips(ended)[1:] == [(20, SAMPLES[api], "stopped")], ended.err
    assert f"samples {SAMPLES[api]}" in ended.errors[-1]


@pytest.mark.parametrize(("api", "place"), [("protect", "step 20"), ("trainer", "step 20 (samples [76, 77, 78, 79])")])
def test_without_the_option_the_final_error_names_the_step(api, place, tmp_path):
    ended = run(tmp_path, api, (), "--bad", "77")
    assert (ended.code, skips(ended)) == (1, []), ended.err
    assert f"{place} failed with AcceleratorError: CUDA error: device-side assert" in ended.errors[-1]


@pytest.mark.parametrize("api", APIS)
def test_a_device_that_fails_its_check_is_excluded_and_causes_no_skip(mock, api, tmp_path):
    """The first check passes, so only the second stands between the repeated assertion and a skip."""
    intact = run(tmp_path / "intact", api, ())
    ended = run(tmp_path, api, SKIP, "--fail-on-gpu", "1")
    assert events(ended, "device_excluded", "device") == [uuid_of(1)], ended.err
    assert "passed its check" in ended.err
    assert skips(ended) == []
    assert_same(ended, intact)
