"""The model of a run and its views, on records whose right answers are known. No job is started."""

import csv
import io
import json
import math
import re
import shutil
from dataclasses import fields
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from rich.console import Console

from holdfast.launcher.cli import main
from holdfast.launcher.cli.replay import _launch_of_step
from holdfast.launcher.cli.status import as_json
from holdfast.launcher.cli.top import Selection
from holdfast.launcher.event_log import claim
from holdfast.launcher.observe.report import compare_losses, write_report
from holdfast.launcher.observe.screen import dashboard, ranks_now
from holdfast.launcher.records.buckets import BUCKETS
from holdfast.launcher.records.experiment import joined
from holdfast.launcher.records.files import LOGS, RunRecords, open_run
from holdfast.launcher.records.model import LIVES, HostState, RankState, RunModel, kind_of
from holdfast.launcher.records.steps import STEP, StepHistory
from holdfast.launcher.records.summary import RunSummary, summarize
from holdfast.proto.gen import control_pb2 as pb
from holdfast.proto.scalars import NAME_BYTES, scalars_in, stored_name

from support.synthetic_run import SyntheticRun

ROOT = Path(__file__).resolve().parents[4]


@pytest.fixture
def run(tmp_path: Path) -> SyntheticRun:
    """20 steps of one second each; steps 8 to 10 are repeated."""
    made = SyntheticRun(tmp_path / "run")
    made.train(10)
    made.fail(2, back=3)
    made.train(12)
    return made


def model_of(run: SyntheticRun) -> RunModel:
    return open_run(str(run.events.parent)).model


def summary_of(run: SyntheticRun) -> RunSummary:
    return summarize(model_of(run), run.now)


def figures_of(model: RunModel, folder: Path) -> dict[str, Any]:
    """What the report's charts draw."""
    write_report([model], folder / "figures.html", model.end)
    return json.loads(re.findall(r'id="figures">(.*?)</script>', (folder / "figures.html").read_text())[0])[0]


def test_every_second_of_wall_time_is_counted_once(run: SyntheticRun) -> None:
    summary = summary_of(run)
    lost = {"start-up": 5, "detect": 0.25, "reform": 2, "restore": 1, "resume": 0.5, "rolled back": 3}
    assert {part: s for part, s in summary.spent_s.items() if s > 1e-6} == pytest.approx(
        {"committed steps": 20, **lost}
    )
    assert (summary.goodput, summary.gaps) == (pytest.approx(20 / 31.75), [])


def test_a_rollback_past_an_earlier_recovery_takes_steps_from_both_generations(run: SyntheticRun) -> None:
    run.fail(1, back=16)
    assert list(model_of(run).steps.curve()["position"]) == [1, 2, 3, 4, 5]
    assert summary_of(run).spent_s["committed steps"] == pytest.approx(5)


def test_steps_without_a_record_are_reported_and_are_not_counted_as_recovery(run: SyntheticRun) -> None:
    run.step, run.now = run.step + 7, run.now + 7
    run.fail(0)
    summary = summary_of(run)
    assert (summary.spent_s["not recorded"], summary.spent_s["resume"]) == pytest.approx((7, 1))
    assert "No record of 7 steps" in summary.gaps[0]


def test_percentiles_cover_all_recoveries_while_lifetimes_are_bounded(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path)
    for seconds in range(200, 0, -1):
        run.fail(1, reform_s=seconds)
    assert summary_of(run).spans_s["reform"] == {"p50": 100, "p99": 198, "worst": 200}
    lane = model_of(run).ranks[1]
    assert (len(lane.lives), lane.losses) == (LIVES, 200)


def test_a_long_run_keeps_few_points_and_its_one_spike_in_portions_of_any_size(run: SyntheticRun) -> None:
    run.train(100_000)
    run.train(1, seconds=50, worse=100)
    run.train(100_000)
    other = StepHistory()
    for part in np.array_split(np.fromfile(run.steps, STEP), 37):
        other.add(part)
    curve = model_of(run).steps.curve()
    assert len(curve["loss"]) <= BUCKETS
    assert (curve["seconds_max"].max(), (curve["loss_max"] > 100).sum()) == (50, 1)
    for name, column in other.curve().items():
        np.testing.assert_allclose(column, curve[name])


def test_the_report_of_a_million_steps_and_500_recoveries_is_small(tmp_path: Path) -> None:
    run = SyntheticRun(tmp_path, ranks=64)
    for failure in range(500):
        run.train(2000)
        run.fail(failure % 64, back=1)
    write_report([model_of(run)], tmp_path / "report.html", run.now)
    assert (summary_of(run).step, summary_of(run).recoveries) == (1_000_000, 500)
    assert (tmp_path / "report.html").stat().st_size < 3.5e6  # 1.2 MB of it is plotly.js.


def test_records_truncated_anywhere_are_read_incrementally(run: SyntheticRun) -> None:
    whole, expected = {path: path.read_bytes() for path in (run.events, run.steps)}, summary_of(run)
    follower = RunRecords([run.events])
    for part in range(54):
        for path, content in whole.items():
            path.write_bytes(content[: len(content) * part // 53])
        assert summarize(follower.refresh(), run.now) == summarize(RunRecords([run.events]).refresh(), run.now)
        dashboard(follower.model, run.now, 80, 23)
    assert summarize(follower.model, run.now) == expected
    assert summarize(follower.model, run.now + 3600).outcome == "cut off"


def test_damage_is_skipped_and_counted(run: SyntheticRun) -> None:
    run.events.write_bytes(run.events.read_bytes() + b'{"time":17\n[1]\n\xff\n')
    run.steps.write_bytes(run.steps.read_bytes() + bytes(STEP.itemsize))
    run.event("recovery", causes=3)
    run.event("of_a_later_version")
    assert (summary_of(run).step, summary_of(run).gaps) == (20, ["5 damaged records skipped."])


def test_a_run_is_called_exact_only_if_the_records_show_it(run: SyntheticRun) -> None:
    assert summary_of(run).exactness == "exact"
    run.form(inexact_since=21)
    run.train(3)
    run.fail(1)
    assert summary_of(run).exactness == "NOT exact since step 21"
    run.fail(1, back=10)
    assert summary_of(run).exactness == "exact"
    run.generation += 1  # formed by a coordinator whose record is on another host
    run.train(1)
    assert summary_of(run).exactness == "exactness unknown"
    run.event("inexact", since=4)
    assert summary_of(run).exactness == "NOT exact since step 4"


def test_failures_are_classified() -> None:
    reasons = ("SIGKILL", "SIGSEGV", "exit 69", "hung in backward", "killed by the kernel: out of memory", "unknown")
    kinds = ["killed", "crashed", "device gone", "hung", "out of memory", "other"]
    assert [kind_of({"reason": reason}) for reason in reasons] == kinds


def test_a_new_job_moves_the_old_steps_aside_and_another_host_of_the_job_does_not(run: SyntheticRun) -> None:
    run.events.write_text('{"time":1.7e9,"event":"saver_started"}\n' + run.events.read_text())
    claim(run.events, "synthetic", fresh=False)
    assert run.steps.exists()
    claim(run.events, "synthetic", fresh=True)
    assert not run.steps.exists()
    assert open_run(f"{run.events}.1").model.steps.count == 23


def test_two_runs_are_compared_by_the_bits_of_their_losses(run: SyntheticRun, tmp_path: Path) -> None:
    other = SyntheticRun(tmp_path / "other")
    other.train(15)
    assert "bit-identical in all 15 steps" in compare_losses(model_of(run), model_of(other))
    other.train(1, worse=1e-14)
    other.train(1, worse=math.nan)
    assert re.search("in 2 of 17 steps.*first at step 16", compare_losses(model_of(run), model_of(other)))


def test_the_page_needs_no_other_file_and_runs_nothing_from_the_records(run: SyntheticRun, tmp_path: Path) -> None:
    run.fail(1, "</script><script>evil()")
    empty = SyntheticRun(tmp_path / "empty", job="<script>evil()")
    assert main(["report", str(run.events), str(empty.events), "-o", str(tmp_path / "a.html")]) == 0
    page = (tmp_path / "a.html").read_text()
    assert "<script>evil" not in page
    assert not re.search(r"src=|href=|url\(", re.sub(r"(?s)<script>.*?</script>", "", page))
    assert "No steps are recorded" in page


@pytest.mark.parametrize("ranks", [4, 64, 512])
def test_top_fits_the_terminal_and_shows_the_selected_rank(tmp_path: Path, ranks: int) -> None:
    run = SyntheticRun(tmp_path, ranks)
    for _ in range(30):
        run.fail(1, "exit 1\x1b[2J")
    model = model_of(run)
    rows = tuple(RankState(rank, 4000000, 30, "backward", 30, 29, 0.012, 60, (rank % 4,) * 2) for rank in range(ranks))
    model.add_state(HostState("synthetic", 0, "node0", run.now, 0.5, "", rows))
    for width, height in ((80, 23), (100, 30), (160, 50)):
        out = io.StringIO()
        Console(file=out, width=width, color_system=None).print(dashboard(model, run.now, width, height, ranks - 1))
        shown = out.getvalue()
        assert len(shown.splitlines()) <= height, shown
        assert re.search(rf"(?s)30.0 s left.*▸ {ranks - 1} .*backward +30 +12 ms +1 behind.*30 recoveries", shown), (
            shown
        )
        assert not {"…", "\x1b"} & set(shown), shown
    assert {row.phase for _, row in ranks_now(model, run.now + 60)} == {"no data"}, "its host fell silent"


def test_keys_move_the_selection_in_the_order_shown() -> None:
    assert Selection().after("\x1b[Bs", [0, 2, 1]) == Selection(2, "stack")
    assert Selection(2, "log").after("\x1b[6~\x1b", [0, 2, 1]) == Selection(1, "ranks")
    assert Selection().after("jql", []).view == "quit"


def test_tensorboard_reads_each_step_once_and_each_recovery(run: SyntheticRun, tmp_path: Path) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    assert main(["export", str(run.events), "--tensorboard", str(tmp_path / "tb")]) == 0
    read = EventAccumulator(str(tmp_path / "tb")).Reload()
    assert [one.step for one in read.Scalars("train/loss")] == list(range(1, 21))
    assert [(one.step, one.value) for one in read.Scalars("recovery/total_seconds")] == [(7, 4.25)]


def test_follow_writes_each_new_step_once_until_the_job_ends(
    run: SyntheticRun, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    def clock() -> float:
        run.train(5)
        if run.step == 35:
            run.event("stop", reason="over")
        return run.now + 90  # the records lag

    monkeypatch.setattr("holdfast.launcher.cli.export.time", SimpleNamespace(time=clock, sleep=lambda _: None))
    assert main(["export", str(run.events), "--tensorboard", str(tmp_path / "tb"), "--follow"]) == 0
    read = EventAccumulator(str(tmp_path / "tb")).Reload()
    assert [one.step for one in read.Scalars("train/loss")] == list(range(1, 36))


def test_trace_and_csv_have_the_chosen_steps_and_mark_those_rolled_back(run: SyntheticRun, tmp_path: Path) -> None:
    trace, table = tmp_path / "a.json", tmp_path / "a.csv"
    assert main(["export", str(run.events), "--trace", str(trace), "--csv", str(table), "--steps", "7:9:2"]) == 0
    rows = csv.DictReader(table.read_text().splitlines())
    assert [(row["step"], row["kept"]) for row in rows] == [("7", "1"), ("9", "0"), ("9", "1")]
    events = json.loads(trace.read_text())["traceEvents"]
    slices = {one["name"]: (one["ts"] / 1e6, one["dur"] / 1e6) for one in events if one["ph"] == "X"}
    expected = {"rank 2 SIGKILL": (15.5, 4.25), "reform": (15.75, 2), "step, rolled back": (13, 1)}
    assert expected.items() <= slices.items()


def test_every_view_has_the_scalars_and_gives_each_commit_its_own(tmp_path: Path) -> None:
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    run = SyntheticRun(tmp_path / "run")
    run.train(3)
    for step in (1, 2, 3):
        run.measure(step, grad_norm=step, learning_rate=0.5)
    run.measure(3, val_loss=9.0)
    run.fail(1, back=1)
    run.measure(2, val_loss=4.0)  # The failure had interrupted this validation.
    run.measure(3, grad_norm=7.0, learning_rate=0.25)
    outputs = ["--csv", str(tmp_path / "a.csv"), "--tensorboard", str(tmp_path / "tb")]
    assert main(["export", str(run.events), *outputs]) == 0
    rows = [line.split(",") for line in (tmp_path / "a.csv").read_text().splitlines()]
    assert [[row[3], *row[7:]] for row in rows] == [
        ["step", "kept", "val_loss", "grad_norm", "learning_rate"],
        ["1", "1", "", "1.0", "0.5"],
        ["2", "1", "4.0", "2.0", "0.5"],
        ["3", "0", "9.0", "3.0", "0.5"],
        ["3", "1", "", "7.0", "0.25"],
    ]
    expected = {"val_loss": {2: 4}, "grad_norm": {1: 1, 2: 2, 3: 7}, "learning_rate": {1: 0.5, 2: 0.5, 3: 0.25}}
    curves = dict(figures_of(model_of(run), tmp_path)["scalars"])
    assert {name: dict(zip(one["position"], one["value"], strict=True)) for name, one in curves.items()} == expected
    read = EventAccumulator(str(tmp_path / "tb")).Reload()
    tags = ("val_loss", "train/grad_norm", "train/learning_rate")
    assert [{one.step: one.value for one in read.Scalars(tag)} for tag in tags] == list(expected.values())
    Console(file=(screen := io.StringIO()), width=80).print(dashboard(model_of(run), run.now, 80, 23))
    assert "grad norm 7  lr 0.25  val_loss 4" in screen.getvalue()
    assert len(screen.getvalue().splitlines()) <= 23


def test_only_validation_losses_the_norm_and_the_rate_are_scalars_and_long_names_stay_distinct() -> None:
    wanted = ["eval_loss", "eval_web_loss", "val/loss/dataloader_idx_1", "validation_metrics/loss", "grad_norm"]
    logged = dict.fromkeys([*wanted, "loss", "train_loss", "eval_runtime", "value_loss", "lr"], 1.0)
    assert list(scalars_in(logged)) == [*wanted, "learning_rate"]
    names = {stored_name(f"val_loss/{'é' * 30}{number}") for number in range(2)}
    assert [len(name.decode().encode()) <= NAME_BYTES for name in names] == [True, True]


@pytest.mark.parametrize(
    ("command", "said"),
    [
        ("report", "no job is running"),
        ("top nowhere", "no run 'nowhere'"),
        ("report .", "contains several runs"),
        ("report run/events.d/steps-00000000.bin", "has no records"),
        ("report run -o no/a.html", "cannot write no/a.html"),
        ("export run", "nothing to write"),
        ("export run --csv a --steps 9:3", "--steps must be FIRST:LAST"),
        ("export run --tensorboard run/events.jsonl", "cannot write"),
    ],
)
@pytest.mark.usefixtures("run")
def test_bad_input_is_one_line(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], command: str, said: str
) -> None:
    SyntheticRun(tmp_path / "other")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    assert main(command.split()) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert said in line


def test_status_is_strict_json_and_every_field_is_documented() -> None:
    assert json.loads(as_json("", {"loss": math.nan})) == {"loss": None, "events": None}
    assert json.loads(as_json("", {"scalars": {"grad_norm": math.inf}}))["scalars"] == {"grad_norm": None}
    messages = (pb.StatusReply, pb.Exactness, pb.RankRow, pb.HostRow, pb.RedundancyRow, pb.StageRow)
    names = {one.name for message in messages for one in message.DESCRIPTOR.fields}
    names |= {one.name for one in fields(RunSummary)}
    page = (ROOT / "docs/reference/events.md").read_text()
    assert {name for name in names if f"`{name}`" not in page} == set()


@pytest.mark.parametrize(("other_stop_time", "stopped"), [(10.1, True), (None, False)])
def test_the_first_host_to_leave_a_stopped_job_is_not_a_failure(other_stop_time: float | None, stopped: bool) -> None:
    model = RunModel()
    model.add_event({"time": 11, "event": "host_lost", "host": 0, "ranks": [0], "reason": "host a lost: it is gone"})
    model.add_state(HostState("j", 0, "a", 11.1, 0.5, "stopped", (), 10.0))
    model.add_state(HostState("j", 1, "b", 11.2, 0.5, "", (), other_stop_time))
    assert (model.outcome(11.3) == "stopped", not model.incidents) == (stopped, stopped)


def test_redone_steps_and_excluded_devices_appear_in_every_view(run: SyntheticRun, tmp_path: Path) -> None:
    place = {"microbatch": 2, "layer": 1, "samples": [72, 73]}
    run.event("step_redone", step=7, trigger="gradient", cause="transient", action="continued", rank=3)
    run.event("step_redone", step=9, trigger="loss", cause="data", action="skipped", **place)
    for device in ("0", "1"):
        run.event("device_excluded", host=0, name="node-a", device=device, rank=1, reason=f"<ECC {device}>")
    run.event("device_cleared", host=0, name="node-a", device="0")
    summary = summary_of(run)
    assert (summary.redone_steps, summary.gaps) == ({"continued": 1, "skipped": 1}, [])
    assert summary.excluded_devices == [{"host": "node-a", "device": "1", "reason": "<ECC 1>"}]
    assert main(["report", str(run.events)]) == 0
    page = run.events.with_name("report.html").read_text()
    assert "microbatch 2, layer 1, samples 72 73" in page
    assert "Excluded: device 1 of host node-a (&lt;ECC 1&gt;)" in page
    Console(file=(screen := io.StringIO()), width=80).print(dashboard(model_of(run), run.now, 80, 23))
    assert "2 steps redone (1 continued, 1 skipped), 1 device excluded" in screen.getvalue()
    assert len(screen.getvalue().splitlines()) <= 23
    trace = tmp_path / "trace.json"
    assert main(["export", str(run.events), "--trace", str(trace)]) == 0
    names = [event["name"] for event in json.loads(trace.read_text())["traceEvents"]]
    assert [names.count(name) for name in ("step redone", "device excluded", "device cleared")] == [2, 2, 1]


def launch(experiment: Path, hour: int, resumed: int) -> SyntheticRun:
    claim(experiment / LOGS / "events.jsonl", f"job{hour}", fresh=True)
    return SyntheticRun(experiment / LOGS, job=f"job{hour}", now=1.7e9 + 3600 * hour, step=resumed)


@pytest.fixture
def experiment(tmp_path: Path) -> Path:
    """Steps 1 to 10 until the host dies; an hour later steps 7 to 12 with a recovery and a stop; then 13 to 20."""
    for number, (resumed, until) in enumerate([(0, 10), (6, 12), (12, 20)]):
        made = launch(tmp_path / "baseline", number, resumed)
        if number == 1:
            made.train(2)
            made.fail(2)
        made.train(until - made.step)
        if number == 1:
            made.event("exit", reason="stopped by SIGTERM")
        for rank in made.members if number == 2 else ():
            made.event("rank_finished", rank=rank)
    return tmp_path / "baseline"


def test_a_rollback_abandons_a_curve_and_its_undo_brings_that_back(tmp_path: Path) -> None:
    def views() -> tuple[list[int], list[list[int]], RunSummary]:
        model = joined(open_run(str(tmp_path)), 0)
        figures = figures_of(model, tmp_path)
        spikes = [
            step for step, loss in zip(figures["curve"]["position"], figures["curve"]["loss"], strict=True) if loss > 50
        ]
        assert dict(figures["scalars"])["val_loss"]["value"] == [9 if spikes else 1]
        return spikes, [curve["position"] for curve in figures["abandoned"]], summarize(model, 0)

    made = launch(tmp_path, 0, 0)
    made.train(6)
    made.train(2, worse=50)
    made.measure(8, val_loss=9)
    for hour in (1, 2):  # The first of these launches leaves no checkpoint.
        made = launch(tmp_path, hour, 4)
        made.event("rolled_back", number=1, undoes=0, trainer=1, step=4, from_step=8)
        made.train(2)
    made.measure(6, val_loss=1)
    spikes, abandoned, summary = views()
    assert (spikes, abandoned) == ([], [[4, 5, 6, 7, 8]])
    assert summary.story == [{"kind": "rollback", "step": 4, "text": "goes back from step 8"}]
    made = launch(tmp_path, 3, 8)
    made.event("rolled_back", number=2, undoes=1, trainer=1, step=8, from_step=6)
    made.train(2)
    spikes, abandoned, summary = views()
    assert (spikes, abandoned, summary.gaps) == ([7, 8], [[5, 6]], [])
    assert (summary.spent_s["committed steps"], summary.spent_s["rolled back"]) == pytest.approx((10, 4))


def test_a_branch_tells_its_story_from_its_parents_first_step(experiment: Path, tmp_path: Path) -> None:
    for hour in (3, 4):  # The first of these launches leaves no checkpoint.
        made = launch(tmp_path / "branch", hour, 15)
        made.event("branched", step=15, checkpoint=str(experiment / "step-00000015"))
        made.event("settings_changed", step=15, changes=["lr"])
        made.event("settings_changed", step=15, changes=["--lr"])
        made.train(3, worse=1)
    made = launch(tmp_path / "branch", 5, 18)
    made.event("data_changed", step=18, changes=["<books> is new"])
    made.train(4)
    for step in (20, 21):
        made.event("step_redone", step=step, trigger="request", cause="user", action="skipped")
    made.event("inexact", since=22, reason="the loader starts over")
    launch(experiment, 6, 2).train(30, worse=50)  # The parent has taken another course since.
    model = joined(open_run(str(tmp_path / "branch")), 0)
    summary, figures = summarize(model, 0), figures_of(model, tmp_path)
    assert [tuple(turn.values()) for turn in summary.story] == [
        ("branch", 15, "starts from baseline/step-00000015"),
        ("settings", 15, "lr; --lr"),
        ("data", 18, "<books> is new"),
        ("skip", 19, "no update in steps 20 to 21"),
        ("not exact", 21, "the loader starts over"),
    ]
    assert (summary.inexact_reason, len(summary.launches)) == ("the loader starts over", 3)
    assert figures["curve"]["position"] == list(range(1, 23))
    assert max(figures["curve"]["loss"]) < 50
    assert [curve["position"] for curve in figures["abandoned"]] == [list(range(15, 21))]
    assert "&lt;books&gt; is new" in (tmp_path / "figures.html").read_text()
    shutil.rmtree(experiment)
    assert figures_of(joined(open_run(str(tmp_path / "branch")), 0), tmp_path)["curve"]["position"][0] == 16


def test_an_experiments_report_covers_its_launches_but_not_the_time_between_them(
    experiment: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(experiment), "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    rows = [(one["job"], one["first_step"], one["last_step"], one["recoveries"]) for one in summary["launches"]]
    assert rows == [("job0", 1, 10, 0), ("job1", 7, 12, 1), ("job2", 13, 20, 0)]
    assert [one["start"] - 1.7e9 for one in summary["launches"]] == [0, 3600, 7200]
    assert [one["reason"] for one in summary["launches"]] == ["", "stopped by SIGTERM", ""]
    assert (summary["job"], summary["outcome"], summary["exact"], summary["gaps"]) == ("baseline", "finished", True, [])
    wall_s = 3 * 5 + 24 + 3.75
    assert (summary["wall_s"], summary["goodput"]) == pytest.approx((wall_s, 20 / wall_s))
    assert (summary["spent_s"]["rolled back"], summary["spent_s"]["start-up"]) == pytest.approx((4, 15))
    assert joined(open_run(str(experiment)), 0).steps.curve()["position"].tolist() == list(range(1, 21))
    assert main(["report", str(experiment)]) == 0
    assert "stopped by SIGTERM" in (experiment / "report.html").read_text()


def test_an_event_log_of_an_experiment_is_one_launch_and_a_replay_finds_that_of_its_step(
    experiment: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["report", str(experiment / LOGS / "events.jsonl"), "--json"]) == 0
    summary = json.loads(capsys.readouterr().out)
    assert (summary["job"], summary["launches"], summary["wall_s"]) == ("job2", [], 13)
    found = [_launch_of_step(open_run(str(experiment)), 1, step).model.job for step in (6, 7, 12, 13)]
    assert found == ["job0", "job1", "job1", "job2"]
