"""The audit of products on a GPU."""

import pytest
import torch

from holdfast.runtime.base.guard.audit import AuditResult, ProductAudit

from support import audited_jobs as audited
from support.audited_models import assert_audits_change_nothing
from support.variants import long_except, sample_size
from support.wrong_products import wrong_products


@pytest.fixture
def deterministic():
    with torch.backends.cudnn.flags(enabled=True, deterministic=True):
        yield


@pytest.mark.parametrize("name", long_except(["dropout", "checkpointing", "experts", "convolutions"], "convolutions"))
def test_audited_steps_raise_no_alarm_and_have_the_bits_of_plain_ones(deterministic, name):
    assert_audits_change_nothing(name, sample_size(1, 25), autocast=True, device="cuda")


def test_a_mismatch_on_another_stream_is_found_and_a_nondeterministic_convolution_is_left_out():
    ones = torch.ones(4, 4, device="cuda")
    torch.cuda.synchronize()
    damages = iter(["burst"])
    with wrong_products(lambda _: next(damages, ""), "CUDA"), ProductAudit() as audit:
        torch.nn.functional.conv1d(ones[None], ones[:, :, None])
        with torch.cuda.stream(torch.cuda.Stream()):
            ones @ ones
    assert audit.read() == AuditResult(1, "aten.mm")


def test_an_audit_keeps_no_device_memory_that_a_graphs_warm_up_would_refuse():
    ones = torch.ones(4, 4, device="cuda")
    ones @ ones  # cuBLAS keeps its workspace.
    before = torch.cuda.memory_allocated()
    with ProductAudit() as audit:
        ones @ ones
        assert torch.cuda.memory_allocated() == before
    assert audit.read() == AuditResult(1, "")


@pytest.mark.long
@pytest.mark.slow("two jobs")
@pytest.mark.parametrize("kind", ["ddp", "fsdp2"])
def test_a_fault_in_the_audited_step_alone_ends_with_torchruns_bits(tmp_path, kind):
    expected = audited.under_torchrun(tmp_path / "torchrun", kind)
    audited.assert_transient_faults_leave_no_trace(tmp_path / "job", kind, (), expected)
