"""`holdfast doctor` measures the accelerator, and runs its jobs on it."""

import pytest

from support import doctor as doctor_support
from support.doctor import failures

doctor = doctor_support.doctor


@pytest.mark.slow("runs four jobs")
@pytest.mark.parametrize("jobs", [False, pytest.param(True, marks=pytest.mark.long)])
def test_a_sound_host_passes(doctor, device_type, jobs):
    checks = doctor(*([] if jobs else ["--no-jobs"]))
    assert not failures(checks)
    assert f"from {device_type}:" in checks["copy rate"]["detail"]
    assert {checks[api]["status"] for api in ("Trainer", "protect()")} == {"pass" if jobs else "skip"}
