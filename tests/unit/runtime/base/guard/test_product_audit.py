"""The dispatch mode of --audit-every finds wrong products, raises no false alarm, and changes no bit."""

import itertools
import math

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

from holdfast.runtime.base.guard import audit as audit_module
from holdfast.runtime.base.guard.audit import AuditResult, ProductAudit

from support.audited_models import MODELS, WIDTH, assert_audits_change_nothing, encoder
from support.variants import long_except, sample_size
from support.wrong_products import DAMAGES, wrong_products


@pytest.mark.slow("the long tests audit 10,000 steps, and compile a model")
@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize("name", long_except(MODELS, "dropout", "checkpointing", "experts", "convolutions"))
def test_audited_steps_raise_no_alarm_and_have_the_bits_of_plain_ones(name: str, autocast: bool) -> None:
    assert_audits_change_nothing(name, sample_size(2, 1000), autocast=autocast)


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_wrong_result_of_any_product_in_either_pass_is_named(damage: str) -> None:
    model = encoder(0.1)

    def audited_pass(wrong_call: int) -> tuple[AuditResult, list[str]]:
        calls = itertools.count()
        damaged = []

        def choose(operator: str) -> str:
            if next(calls) != wrong_call:
                return ""
            damaged.append(operator)
            return damage

        with wrong_products(choose), ProductAudit() as audit:
            model(torch.randn(2, 8, WIDTH)).sum().backward()
        return audit.read(), damaged

    products = audited_pass(-1)[0].products
    assert products == 17
    for call in range(2 * products):
        result, damaged = audited_pass(call)
        assert [result.operator] == damaged


def test_a_nan_equals_itself_and_an_output_may_be_an_input() -> None:
    ones = torch.ones(4, 4)
    total = torch.ones(4, 9)[:, 3:7]
    with ProductAudit() as audit:
        torch.mm(ones * math.nan, ones)
        torch.mm(ones.cdouble(), ones.cdouble())
        torch.addmm(total, ones, ones, out=total)
        torch.mm(ones.to_sparse(), ones)
    assert audit.read() == AuditResult(3, "")
    assert total.eq(5).all()


@pytest.mark.skipif(not hasattr(torch.ops.aten.mm, "dtype"), reason="needs a newer torch")
@pytest.mark.parametrize("buffer", [False, True])
def test_a_product_with_another_output_dtype_is_audited(buffer: bool) -> None:
    results = iter([1.0, 2.0])
    halves = torch.ones(2, 2, dtype=torch.bfloat16)
    with torch.library._scoped_library("aten", "IMPL") as library:  # Only GPUs have these kernels.
        library.impl("mm.dtype", lambda *_: torch.full((2, 2), next(results)), "CPU")
        library.impl("mm.dtype_out", lambda *_, out: out.fill_(next(results)), "CPU")
        with ProductAudit() as audit:
            torch.mm(halves, halves, out_dtype=torch.float32, **({"out": torch.empty(2, 2)} if buffer else {}))
    assert audit.read() == AuditResult(1, "aten.mm")


@pytest.mark.skipif(not hasattr(torch.nn.functional, "scaled_mm"), reason="needs a newer torch")
def test_a_scaled_product_is_audited() -> None:
    values = torch.ones(16, 16).to(torch.float8_e4m3fn)
    scale = (torch.ones(()), torch.nn.functional.ScalingType.TensorWise)
    with ProductAudit() as audit:
        torch.nn.functional.scaled_mm(values, values.t(), *scale, *scale)
    assert audit.read() == AuditResult(1, "")


@pytest.mark.parametrize("cast", [None, torch.float32])
def test_a_custom_operator_sees_the_same_autocast_as_without_an_audit(cast: torch.dtype | None) -> None:
    @torch.library.custom_op("audit_test::square", mutates_args=())
    def square(x: torch.Tensor) -> torch.Tensor:
        return x @ x

    if cast is not None:
        square.register_autocast("cpu", cast)

    def results() -> list[torch.Tensor]:
        x = torch.linspace(0, 1, 16).view(4, 4)
        with torch.autocast("cpu", torch.bfloat16):
            inside = [square(x), x @ x]
        return [*inside, square(x), x @ x]

    with ProductAudit():
        audited = results()
    torch.testing.assert_close(audited, results(), rtol=0, atol=0)


def test_a_mismatch_outlasts_the_flags_of_a_long_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit_module, "FLAGS_MAX", 2)
    damages = iter(["bit"])
    with wrong_products(lambda _: next(damages, "")), ProductAudit() as audit:
        for _ in range(5):
            torch.mm(torch.ones(2, 2), torch.ones(2, 2))
    assert audit.read() == AuditResult(5, "aten.mm")


def test_the_scripts_own_modes_need_not_nest_with_an_audit_and_see_each_product_once() -> None:
    ones = torch.ones(2, 2)
    audit = ProductAudit()
    with FlopCounterMode(display=False) as before:
        audit.begin()
        ones @ ones
    with FlopCounterMode(display=False) as after:
        ones @ ones
        audit.end()
        ones @ ones
    ones @ ones
    assert (before.get_total_flops(), after.get_total_flops(), audit.read().products) == (16, 32, 2)
