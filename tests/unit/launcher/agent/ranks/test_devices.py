"""When an agent checks a device, how a check ends, and what the run folder records."""

import os
import time
from pathlib import Path

import pytest
import torch

from holdfast.launcher.agent.ranks.device_blame import Remedy, after_check, choose_place, suspect_device
from holdfast.launcher.agent.ranks.device_check import CheckedDevice, DeviceCheck, require_startable
from holdfast.launcher.agent.ranks.devices import HostDevices
from holdfast.launcher.agent.ranks.failure_detector import Death
from holdfast.proto.errors import ConfigError, DeviceFault, is_device_error
from holdfast.proto.messages.bad_device import BadDevice


def test_device_errors_are_told_from_the_scripts() -> None:
    ours = [DeviceFault("x"), torch.AcceleratorError("x"), RuntimeError("CUDA error: uncorrectable ECC error")]
    others = [ValueError("CUDA error"), RuntimeError("shapes"), torch.OutOfMemoryError("CUDA out of memory")]
    assert [is_device_error(error) for error in (*ours, *others)] == [True] * 3 + [False] * 3


def test_only_a_device_error_or_a_repeated_failure_costs_a_check() -> None:
    def error(*reasons: str) -> str | None:
        failure = suspect_device(0, [Death(3, one) for one in reasons], device_error=False, insists=False, refusal="")
        return failure and failure.error

    assert [error("SIGKILL"), error("SIGSEGV", "SIGSEGV"), error(*["SIGKILL"] * 10)] == [None, None, None]
    assert error(*["SIGSEGV"] * 3) == "SIGSEGV"
    assert error("GPU hung for 121.0 s") == "GPU hung"
    assert error(*["hung in backward for 2.1 s"] * 3) == "hung in backward"


@pytest.mark.parametrize(
    ("refusal", "insists", "may_move", "outcome"),
    [
        ("", False, True, Remedy.REPLACE),
        ("", True, True, Remedy.TRY_ELSEWHERE),
        ("", True, False, Remedy.REPLACE),
        ("again", False, True, Remedy.TRY_ELSEWHERE),
        ("again", False, False, Remedy.GIVE_UP),
    ],
)
def test_what_follows_from_a_check(refusal: str, insists: bool, may_move: bool, outcome: Remedy) -> None:
    failure = suspect_device(0, [Death(3, "exit 1")], device_error=True, insists=insists, refusal=refusal)
    assert failure is not None
    assert after_check(failure, healthy=True, may_move=may_move) is outcome
    assert after_check(failure, healthy=False, may_move=may_move) is Remedy.EXCLUDE


def test_a_rank_gets_a_healthy_place_and_prefers_its_own() -> None:
    assert choose_place(1, 4, {0}, {1: 1}, {1, 2}) == 3
    assert choose_place(2, 3, {0}, {1: 1, 2: 2}, ()) == 2
    assert choose_place(5, 2, {0, 1}, {}, ()) == 2


def result(command: str, now_s: float = 0.0, *, injected: bool = False) -> str:
    check = DeviceCheck(CheckedDevice(gpu=None, environment=os.environ, injected=injected), command, 0.0, 5.0)
    try:
        while (found := check.poll(now_s)) is None:
            time.sleep(0.01)
        return found
    finally:
        check.close()


def test_a_check_fails_with_the_probe_the_sites_command_or_the_deadline() -> None:
    assert result("true") == ""
    assert result("", injected=True) == "the probe failed (exit 1: injected: the device has failed)"
    assert result("echo Xid 79; exit 4") == "--health-check failed (exit 4: Xid 79)"
    assert result("sleep 600", now_s=6.0).endswith("failed (no result within 5 s)")


def test_a_command_that_has_disappeared_excludes_no_device(capsys: pytest.CaptureFixture[str]) -> None:
    assert result("/no/such/check") == ""
    assert "--health-check could not test the device: exit 127" in capsys.readouterr().err


def test_a_health_check_that_cannot_start_is_refused_at_launch(tmp_path: Path) -> None:
    (tmp_path / "plain").write_text("")
    for command in ("true", "A=1 env", "cd / && ls", "if true; then true; fi", '"$CHECK" -i', "exit 1;", "(true)"):
        require_startable(command)
    for command in ("no-such-check --all", f"{tmp_path}/plain", "echo 'open", " ", "A=1 no-such-check"):
        with pytest.raises(ConfigError, match="--health-check"):
            require_startable(command)


def test_a_gpu_is_remembered_by_its_uuid_until_it_is_cleared(tmp_path: Path) -> None:
    excluded, suspected = BadDevice("GPU-b", 1, reason="ECC"), BadDevice("GPU-a", 0, suspected=True)
    HostDevices("pod1", 2, ["GPU-a", "GPU-b"], tmp_path).follow((), (excluded, suspected))
    (tmp_path / "bad-devices" / "GPU-c.json").write_text("[torn")
    later = HostDevices("pod2", 2, ["GPU-b", "GPU-a", "GPU-c"], tmp_path)
    found = later.load()
    assert found == (BadDevice("GPU-b", 0, reason="ECC"),)
    later.follow(found, ())
    assert later.load() == ()
