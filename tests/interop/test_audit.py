"""An unmodified transformers script under --protect and --audit-every, on a device that computes wrong products."""

from pathlib import Path

import pytest

from support import audited_jobs as audited
from support.wrong_products import DAMAGES

pytestmark = [pytest.mark.long, pytest.mark.slow("jobs with several restarts")]


def test_a_fault_in_the_audited_step_alone_ends_with_torchruns_bits(tmp_path: Path) -> None:
    expected = audited.under_torchrun(tmp_path / "torchrun", "transformers")
    audited.assert_transient_faults_leave_no_trace(tmp_path / "job", "transformers", ("--protect",), expected)


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_device_that_corrupts_one_product_in_a_hundred_is_excluded(tmp_path: Path, damage: str) -> None:
    audited.assert_a_flaky_device_is_excluded(tmp_path, "transformers", ("--protect",), damage)
