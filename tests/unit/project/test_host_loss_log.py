"""The host-loss campaign's log tracks which combinations were verified, across interrupted runs."""

import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from long.host_losses import Clock, Log, combinations


def result(lost: list[list[int]], wrong: list[str] | None = None, policy: str = "wait") -> dict[str, Any]:
    whole = {"recoveries": len(lost), "exact": True, "back_s": [1.0] * len(lost), "restore_ms": [20.0] * len(lost)}
    return {"code": "2+1", "policy": policy, "lost": lost, "wrong": wrong or [], **whole}


def test_a_combination_is_verified_only_by_a_successful_job_with_the_same_policy(tmp_path: Path) -> None:
    log = Log("wait", tmp_path / "out", False, Clock(time.monotonic()))
    log.add(result([[0]]))
    log.add(result([[1]], ["w differs"]))
    log.add(result([[2]], policy="spread"))
    assert log.shown("2+1") == {(0,)}
    assert log.says("2+1") == "1 of 3 combinations shown, 1 jobs wrong"


def test_a_resumed_campaign_keeps_earlier_results_and_a_new_one_discards_them(tmp_path: Path) -> None:
    out, clock = tmp_path / "out", Clock(time.monotonic())
    Log("wait", out, False, clock).add(result([[0], [2]]))
    resumed = Log("wait", out, True, clock)
    assert resumed.shown("2+1") == {(0,), (2,)}
    resumed.add(result([[1]]))
    assert Log("wait", out, True, clock).shown("2+1") == set(combinations(3, 1))
    assert Log("wait", out, False, clock).shown("2+1") == set()


def test_a_budget_allows_no_loss_that_would_end_after_it(monkeypatch: Any) -> None:
    monkeypatch.setattr("long.host_losses.time", SimpleNamespace(monotonic=lambda: 0.0))
    assert not Clock(9.0, job_s=10.0, losses=[7.0]).has_time(job=False)
    assert Clock(12.0, job_s=10.0, losses=[7.0]).has_time(job=False)
    assert not Clock(12.0, job_s=10.0, losses=[7.0]).has_time(job=True)
