"""Every rule of judge() and why_not_replace(), with values that a reader can check by eye."""

import os
import signal
from typing import Any

import pytest

from holdfast.launcher.agent.ranks.failure_detector import (
    ALIVE,
    Death,
    Health,
    Sample,
    Verdict,
    describe_status,
    judge,
    why_not_replace,
)
from holdfast.launcher.options import Limits
from holdfast.launcher.processes import parse_stat
from holdfast.proto.lease import Finding, Phase

S = 1_000_000_000
LIMITS = Limits(lease_min_ns=2 * S, start_ns=600 * S, user_ns=300 * S, stop_grace_ns=S // 2)
OWN_PHASES = sorted(set(Phase) - {Phase.STARTING, Phase.WAITING, Phase.SCRIPT, Phase.DONE})


def sample(**fields: Any) -> Sample:
    return Sample(**{"hello": True, "phase": Phase.FORWARD, **fields})


def test_exit_code_0_means_finished_and_any_other_status_means_dead() -> None:
    assert judge(sample(status=0), LIMITS) == Verdict(Health.FINISHED)
    assert judge(sample(status=3 << 8), LIMITS) == Verdict(Health.EXITED, "exit 3")
    assert judge(sample(status=signal.SIGKILL), LIMITS) == Verdict(Health.EXITED, "SIGKILL")
    assert judge(sample(status=signal.SIGSEGV | 0x80), LIMITS) == Verdict(Health.EXITED, "SIGSEGV"), "with core dump"


def test_the_exit_status_takes_precedence_over_the_lease() -> None:
    assert judge(sample(status=9, idle_ns=999 * S, stopped_ns=9 * S), LIMITS).health is Health.EXITED


@pytest.mark.parametrize("phase", OWN_PHASES)
def test_a_busy_rank_gets_ten_times_the_user_lease(phase: Phase) -> None:
    """Compiling a new shape, computing an optimizer's eigenvectors or loading a GPU's first kernels is not a hang."""
    assert judge(sample(phase=phase, idle_ns=3000 * S, rest_ns=0), LIMITS) == ALIVE
    verdict = judge(sample(phase=phase, idle_ns=3001 * S, rest_ns=0), LIMITS)
    assert (verdict.health, verdict.reason) == (Health.HUNG, f"hung in {phase.name.lower()} for 3001.0 s")
    assert (verdict.proof[:9], verdict.option) == ("no proof:", "--lease-user")


@pytest.mark.parametrize("phase", OWN_PHASES)
def test_an_idle_rank_is_declared_hung_after_the_user_lease(phase: Phase) -> None:
    assert judge(sample(phase=phase, idle_ns=300 * S, rest_ns=300 * S), LIMITS) == ALIVE
    assert judge(sample(phase=phase, idle_ns=301 * S, rest_ns=301 * S), LIMITS).health is Health.HUNG
    assert judge(sample(phase=phase, idle_ns=301 * S, rest_ns=200 * S), LIMITS) == ALIVE, "it did something since"


@pytest.mark.parametrize("known", [{"longest_ns": 40 * S}, {"cost_ns": 400 * S}])
def test_the_timeout_grows_with_earlier_phases_and_with_the_cost_of_a_replacement(known: dict[str, int]) -> None:
    """The timeout is at least 10 x the longest phase so far, and the time a replacement needs for its first step."""
    assert judge(sample(idle_ns=400 * S, rest_ns=400 * S, **known), LIMITS) == ALIVE
    assert judge(sample(idle_ns=401 * S, rest_ns=401 * S, **known), LIMITS).health is Health.HUNG


@pytest.mark.parametrize("phase", sorted(set(Phase) - {Phase.DONE}))
def test_an_endless_loop_is_a_hang_in_any_phase(phase: Phase) -> None:
    endless = {"phase": phase, "finding": Finding.ENDLESS}
    assert judge(sample(idle_ns=2 * S, **endless), LIMITS) == ALIVE
    verdict = judge(sample(idle_ns=2_100_000_000, **endless), LIMITS)
    assert verdict.reason == f"hung in {phase.name.lower()} for 2.1 s"
    assert (verdict.proof, verdict.option) == ("it is in an endless loop", "--lease-min")


@pytest.mark.parametrize("phase", [Phase.FORWARD, Phase.WAITING, Phase.USER, Phase.RECOVERING])
def test_an_endless_wait_is_a_hang_only_if_it_holds_the_gil(phase: Phase) -> None:
    held = {"phase": phase, "halted": True, "idle_ns": 3 * S}
    assert judge(sample(beat_idle_ns=3 * S, **held), LIMITS).health is Health.HUNG
    assert judge(sample(beat_idle_ns=S, **held), LIMITS) == ALIVE


@pytest.mark.parametrize("debugger", [{"finding": Finding.DEBUGGED}, {"debugged": True}])
def test_a_rank_under_a_debugger_is_never_declared_hung(debugger: dict[str, Any]) -> None:
    night = {"idle_ns": 99_999 * S, "rest_ns": 99_999 * S, "beat_idle_ns": 99_999 * S}
    assert judge(sample(**night, **debugger), LIMITS) == ALIVE


@pytest.mark.parametrize("phase", [Phase.WAITING, Phase.SCRIPT, Phase.DONE])
def test_a_waiting_or_finished_rank_is_not_declared_hung_for_lack_of_progress(phase: Phase) -> None:
    assert judge(sample(phase=phase, idle_ns=99_999 * S, rest_ns=99_999 * S), LIMITS) == ALIVE


def test_a_waiting_rank_is_declared_hung_when_its_heartbeat_stops_too() -> None:
    """A user's thread may hold the GIL for long, for example to read a large file. That only delays waiting peers."""
    silent = {"phase": Phase.WAITING, "idle_ns": 999 * S, "beat_idle_ns": 301 * S}
    assert judge(sample(rest_ns=301 * S, **silent), LIMITS).reason == "hung in waiting for 301.0 s"
    assert judge(sample(rest_ns=9 * S, **silent), LIMITS) == ALIVE


@pytest.mark.parametrize("start", [{"hello": False}, {"phase": Phase.STARTING}])
def test_a_silent_setup_is_left_to_the_coordinator(start: dict[str, Any]) -> None:
    assert judge(sample(idle_ns=99_999 * S, rest_ns=99_999 * S, **start), LIMITS) == ALIVE


def test_an_idle_rank_gets_the_timeout_that_its_script_has_chosen() -> None:
    assert judge(sample(idle_ns=7200 * S, rest_ns=7200 * S, timeout_ns=7200 * S), LIMITS) == ALIVE
    assert judge(sample(idle_ns=7201 * S, rest_ns=7201 * S, timeout_ns=7200 * S), LIMITS).health is Health.HUNG


def test_a_stopped_process_is_suspect_after_the_grace() -> None:
    assert judge(sample(stopped_ns=S // 2 - 1), LIMITS) == ALIVE
    verdict = judge(sample(stopped_ns=S // 2), LIMITS)
    assert (verdict.health, verdict.reason, verdict.option) == (Health.STOPPED, "stopped for 0.5 s", "--stop-grace")


def deaths(*steps: int, reason: str = "exit 1", injected: bool = False) -> list[Death]:
    return [Death(step, reason, injected) for step in steps]


def test_a_rank_is_replaced_while_there_is_a_budget() -> None:
    assert why_not_replace(2, deaths(7), used=9, budget=10) == ""
    assert why_not_replace(2, deaths(7, reason="SIGKILL"), used=10, budget=10) == (
        "rank 2 lost (SIGKILL): all 10 replacements are used up"
    )
    assert why_not_replace(2, deaths(7), used=0, budget=0) == (
        "rank 2 lost (exit 1): --max-restarts 0 allows no replacement"
    )


def test_three_deaths_without_a_new_step_are_a_bug_of_the_program() -> None:
    assert why_not_replace(2, deaths(7, 7), used=2, budget=10) == ""
    assert why_not_replace(2, deaths(7, 7, 7), used=3, budget=10) == (
        "rank 2 died 3 times after step 7 with no step committed in between (exit 1, exit 1, exit 1)"
    )
    refused = why_not_replace(2, deaths(-1, -1, -1), used=3, budget=10)
    assert refused != ""
    assert "before the first step" in refused


def test_deaths_by_external_signals_have_a_higher_limit() -> None:
    kills = deaths(7, 7, 7, 7, reason="SIGKILL")
    assert why_not_replace(2, kills, used=4, budget=99) == ""
    assert why_not_replace(2, [*kills, *deaths(7, 7)], used=6, budget=99) == ""
    assert why_not_replace(2, [*kills, *deaths(7, 7, 7)], used=7, budget=99) != ""
    assert why_not_replace(2, deaths(*[7] * 9, reason="SIGKILL"), used=9, budget=99) == ""
    assert why_not_replace(2, deaths(*[7] * 10, reason="SIGKILL"), used=10, budget=99) != ""


def test_a_step_committed_in_between_starts_the_count_again() -> None:
    assert why_not_replace(2, deaths(7, 7, 8), used=3, budget=10) == ""
    assert why_not_replace(2, deaths(7, 7, 8, 8), used=4, budget=10) == ""
    assert why_not_replace(2, deaths(7, 7, 8, 8, 8), used=5, budget=10) != ""


def test_injected_deaths_say_nothing_about_the_program() -> None:
    assert why_not_replace(2, deaths(7, 7, 7, 7, injected=True), used=4, budget=10) == ""
    mixed = [*deaths(7, 7), *deaths(7, injected=True)]
    assert why_not_replace(2, mixed, used=3, budget=10) == ""
    assert why_not_replace(2, [*mixed, *deaths(7)], used=4, budget=10) != ""


def test_wait_statuses_are_described_in_words() -> None:
    assert [describe_status(status) for status in (9, 1 << 8, 11 | 0x80, 64)] == [
        "SIGKILL",
        "exit 1",
        "SIGSEGV",
        "SIGRTMAX",
    ]


def test_a_command_name_with_parentheses_does_not_confuse_the_parser() -> None:
    fields = ["T", "1", "20", "30", "0", "-1", str(0x4 | 0x400000), *["0"] * 42, "9", "0", "0"]
    stat = parse_stat(f"12 (a) R (b)) {' '.join(fields)}\n".encode())
    assert (stat.state, stat.parent, stat.group, stat.session, stat.exiting, stat.status) == ("T", 1, 20, 30, True, 9)


def test_the_stat_file_of_this_process_is_parsed() -> None:
    with open("/proc/self/stat", "rb") as file:
        stat = parse_stat(file.read())
    assert (stat.parent, stat.session, stat.exiting) == (os.getppid(), os.getsid(0), False)


@pytest.mark.parametrize("known", ["timeout_ns", "longest_ns", "cost_ns"])
def test_an_explicit_lease_is_not_extended(known: str) -> None:
    limits = Limits(user_ns=3 * S, is_user_given=True)
    assert judge(sample(idle_ns=3 * S, rest_ns=3 * S, **{known: 7200 * S}), limits) == ALIVE
    assert judge(sample(idle_ns=4 * S, rest_ns=4 * S, **{known: 7200 * S}), limits).health is Health.HUNG
