"""What is compared with a reference, and what a failure is found to have cost."""

from dataclasses import replace

import pytest

from holdfast.launcher.trial.bench.figures import UNREPEATABLE, Failure, Healthy, forecast
from holdfast.launcher.trial.comparison import compare, has_same_bits
from holdfast.launcher.trial.record import History, Run
from holdfast.launcher.trial.runner import read_run
from holdfast.proto.trace import TraceRecord


def record(step, loss=None, **fields):
    defaults = {"event": "commit", "rank": 0, "time_s": float(step), "world_size": 1, "generation": 1}
    return TraceRecord(**defaults | fields, step=step, loss=loss)


def end(step, **tensors):
    return record(step, event="end", tensors=tensors)


def recovery(source="snapshot", resume_step=8):
    facts = {"generation": 2, "resume_step": resume_step, "first_step": resume_step + 1}
    return {"event": "recovery", "sources": {source: 1}, "exact": source == "snapshot", **facts}


def test_the_lowest_rank_with_a_loss_counts_and_its_last_computation_of_each_step():
    records = [record(1), record(1, 0.5, rank=1), record(1, 0.7, rank=2), record(2, 0.9, rank=2)]
    records.append(record(1, 0.6, rank=1, generation=2))
    repeated = Run(trace=records)
    assert repeated.history.losses == {"1:1": 0.6}
    assert compare(repeated, History()).differences == ["step 1 had loss 0.5, and 0.6 when it was repeated"]
    assert compare(replace(repeated, events=[{"event": "step_redone"}]), History()).differences == []


def test_each_kind_of_difference_is_found():
    trace = [record(9, 0.5), record(10, 0.1), end(10, weight=1, bias=2)]
    ours = Run(trace=trace, events=[{"event": "trained", "ledger": 7}])

    def against(**changed):
        return compare(ours, replace(ours.history, **changed))

    assert against().differences == []
    assert against(losses={"1:9": 0.4, "1:10": 0.2}).differences == ["step 9 has loss 0.5, the reference 0.4"]
    assert "hash of the data" in against(ledgers=[8]).differences[0]
    (final,) = against(final={"1:10:weight": [1], "1:10:bias": [3]}).differences
    assert final.endswith("1 of 2 tensors, such as bias")
    assert against(final={"1:12:weight": [1]}).other_end.endswith("the reference after step 12")


def test_runs_have_the_same_bits_only_with_an_equal_final_state():
    ours = Run(trace=[end(10, weight=1)])
    assert has_same_bits(ours, ours) == (True, "BIT-IDENTICAL: all 1 tensors of weights and optimizer state")
    for other in (Run(trace=[end(10, weight=2)]), Run(trace=[end(9, weight=1)]), Run()):
        assert not has_same_bits(ours, other)[0]


def test_a_comparison_of_nothing_or_of_earlier_steps_covers_no_fault():
    ours = Run(trace=[record(3, 0.5)])
    assert not compare(ours, History()).covers(0)
    assert compare(ours, ours.history).covers(2)
    assert not compare(ours, ours.history).covers(3)


def test_only_an_approximation_or_other_ranks_excuse_a_difference():
    trace = [record(8, 0.5), record(9, 0.1, generation=2), end(9, weight=1)]
    approximated = Run(trace=trace, events=[recovery("neighbours")])
    assert Run(trace=trace, events=[recovery() | {"exact": False}]).inexact_from is None
    assert approximated.inexact_from == (1, 9)
    assert Run(trace=[record(8), record(9, world_size=2)]).inexact_from == (1, 9)
    assert compare(approximated, History({"1:8": 0.5, "1:9": 0.2}, final={"1:9:weight": [2]})).differences == []


def test_a_torn_line_is_left_out(tmp_path):
    first, second, third = (record(step).encode() for step in (1, 2, 3))
    (tmp_path / "trace").mkdir()
    (tmp_path / "trace" / "0.1.jsonl").write_text(third + first[:20] + second + first[:30])
    assert read_run(tmp_path).trace == [record(3)]


def run(records, events=(), checksum=1):
    final = replace(records[-1], event="end", loss=None, tensors={"weight": checksum})
    return Run(trace=[*records, final], events=events, began_s=-4.0, ended_s=records[-1].time_s, memory_bytes=1)


UNBROKEN = run([record(step, 1.0) for step in range(1, 31)])


def broken(loss=lambda step: 1.0, source="snapshot", checksum=1):
    """After step 10, it pauses for 5 s and repeats two steps. Its next one is slow by 1 s."""
    later = [record(step, loss(step), generation=2, time_s=step + 7.0 + (step > 9)) for step in range(9, 31)]
    return run([*UNBROKEN.trace[:10], *later], [recovery(source)], checksum)


def failure(ran, unbroken=UNBROKEN):
    return Failure.of(ran, unbroken, recovery="exact", kind="kill", step=11)


def test_the_lost_time_has_the_pause_the_repeated_steps_and_the_slow_ones():
    found = failure(broken())
    assert (found.pause_s, found.repeated_steps, found.lost_s, found.is_identical) == (5, 2, 8, True)


def test_a_run_fails_if_its_result_differs_or_proves_nothing():
    assert "final state" in failure(broken(checksum=2)).violations[0]
    assert failure(broken(), run([record(step, 2.0) for step in range(1, 31)])).violations == [UNREPEATABLE]
    assert "from step 0" in failure(replace(broken(), events=[recovery(resume_step=0)])).violations[0]
    noticed = recovery() | {"differs": {"step": 9, "parts": ["average"]}}
    assert "average" in failure(replace(broken(), events=[noticed])).violations[0]
    assert "did not fire" in failure(UNBROKEN).violations[0]
    assert "exit code 1" in failure(replace(broken(), exit_code=1)).violations[0]


@pytest.mark.parametrize(("until", "steps"), [(15, 6), (31, None)])
def test_an_approximation_is_priced_by_its_loss(until, steps):
    found = failure(broken(lambda step: 1.5 if step < until else 1.0, "neighbours", checksum=2))
    assert (found.violations, found.is_identical, found.loss_rise, found.catch_up_steps) == ([], False, 0.5, steps)


@pytest.mark.parametrize(
    ("step_s", "error_s", "verdict"), [(1.0, 0, "holdfast"), (1.2, 0, "plain checkpoints"), (1.2, 0.3, "undecided")]
)
def test_the_forecast_compares_with_checkpoints_at_youngs_interval(step_s, error_s, verdict):
    plain = Healthy.of("torchrun", UNBROKEN)
    assert (plain.step_s, plain.step_error_s, plain.start_s) == (1, 0, 5)
    healthy = replace(plain, step_s=step_s, step_error_s=error_s)
    found = forecast(plain, healthy, [failure(broken())], mtbf_s=10_000, save_s=2)
    extra = 2 / 200 + (100 + 5 + 2) / 10_000
    assert (found.plain_interval_s, found.plain_lost) == pytest.approx((200, extra / (1 + extra)))
    assert found.verdict == verdict
