"""What is compared with a reference, and what a failure is found to have cost."""

from dataclasses import replace

import pytest

from holdfast.launcher.chaos.history import History, broken_by_recovery, compare, inexact_from, other_end, read_records
from holdfast.launcher.pricing.figures import UNREPEATABLE, Failure, Healthy, Run, forecast
from holdfast.proto.probe import ProbeRecord


def record(step, loss=None, **fields):
    return ProbeRecord(
        **{"rank": 0, "time_s": float(step), "world_size": 2, "generation": 1, **fields}, step=step, loss=loss
    )


def recovery(source="snapshot", resume_step=8):
    facts = {"generation": 2, "resume_step": resume_step, "first_step": resume_step + 1}
    return {"event": "recovery", "sources": {source: 1}, "exact": source == "snapshot", **facts}


def test_the_lowest_rank_with_a_loss_counts_and_its_last_computation_of_each_step():
    records = [record(1), record(1, 0.5, rank=1), record(1, 0.7, rank=2), record(2, 0.9, rank=2)]
    records.append(record(1, 0.6, rank=1, generation=2))
    assert History.of(records, []).losses == {"1:1": 0.6}
    assert list(broken_by_recovery(records, [])) == ["step 1 had loss 0.5, and 0.6 when it was repeated"]
    assert list(broken_by_recovery(records, [{"event": "step_redone"}])) == []


def test_each_kind_of_difference_is_found():
    ours = History({"1:9": 0.5, "1:10": 0.1}, [7], {"1:10:weight": [1], "1:10:bias": [2]})
    assert compare(ours, ours).differences == []
    assert compare(ours, replace(ours, losses={"1:9": 0.4, "1:10": 0.2})).differences == [
        "step 9 has loss 0.5, the reference 0.4"
    ]
    assert "hash of the data" in compare(ours, replace(ours, ledgers=[8])).differences[0]
    (final,) = compare(ours, replace(ours, final={"1:10:weight": [1], "1:10:bias": [3]})).differences
    assert final.endswith("1 of 2 tensors, such as bias")
    assert other_end(ours, replace(ours, final={"1:12:weight": [1]})).endswith("the reference after step 12")


def test_a_comparison_of_nothing_or_of_earlier_steps_covers_no_fault():
    ours = History({"1:3": 0.5})
    assert not compare(ours, History()).covers(0)
    assert compare(ours, ours).covers(2)
    assert not compare(ours, ours).covers(3)


def test_only_an_approximation_or_other_ranks_excuse_a_difference():
    records = [record(8), record(9, generation=2)]
    assert inexact_from(records, [recovery() | {"exact": False}]) is None
    assert inexact_from(records, [recovery("neighbours")]) == (1, 9)
    assert inexact_from([record(8), record(9, world_size=1)], []) == (1, 9)
    ours = History({"1:8": 0.5, "1:9": 0.1}, final={"1:9:weight": [1]})
    theirs = History({"1:8": 0.5, "1:9": 0.2}, final={"1:9:weight": [2]})
    assert compare(ours, theirs, until=(1, 9)).differences == []


def test_a_torn_line_is_left_out(tmp_path):
    first, second, third = (record(step).encode() for step in (1, 2, 3))
    (tmp_path / "0.1.jsonl").write_bytes(third + first[:20] + second + first[:30])
    assert read_records(tmp_path) == [record(3)]


def run(records, events=(), checksum=1):
    final = replace(records[-1], loss=None, tensors={"weight": checksum})
    times = {"began_s": -4.0, "ended_s": records[-1].time_s, "memory_bytes": 1}
    return Run(exit_code=0, records=[*records, final], events=list(events), log_tail="", **times)


UNBROKEN = run([record(step, 1.0) for step in range(1, 31)])


def broken(loss=lambda step: 1.0, source="snapshot", checksum=1):
    """After step 10, it pauses for 5 s and repeats two steps. Its next one is slow by 1 s."""
    later = [record(step, loss(step), generation=2, time_s=step + 7.0 + (step > 9)) for step in range(9, 31)]
    return run([*UNBROKEN.records[:10], *later], [recovery(source)], checksum)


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
