"""A script's recovery is verified only by a recomputed step, and a difference is reported with its step."""

from dataclasses import replace

import pytest
import torch

from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.state.actions import Record
from holdfast.launcher.records.model import RunModel
from holdfast.proto.messages.agent import Announce, RankExited, StopJob
from holdfast.proto.messages.fingerprint import Compared
from holdfast.proto.messages.rank import (
    Fingerprint,
    Form,
    Hello,
    Join,
    NonFinite,
    RestartPolicy,
    Restored,
    RetentionDecision,
    ScriptJoin,
    SnapshotReport,
)
from holdfast.proto.messages.replicas import ReplicaSums
from holdfast.runtime.base.device.backend import CpuDevice
from holdfast.runtime.base.snapshot.double_buffer import free_buffer
from holdfast.runtime.base.snapshot.fingerprints import Fingerprinter, StateSampler
from holdfast.runtime.base.state.digest import sample
from holdfast.runtime.base.state.owner import Entry
from holdfast.runtime.protect.snapshot.quiet_steps import QuietSteps

RANKS = (0, 1)


class Script:
    """Two ranks of a script, played against the coordinator."""

    def __init__(self, every=1, passive=False):
        self.every, self.passive = every, passive
        self.own_steps = (0, 0)
        self.coordinator, self.actions, self.first = Job(2), [], set()
        self.join({}, live=0)

    def join(self, steps, live=-1, disk=()):
        """Returns the step that the ranks resume from."""
        job, incarnation = self.coordinator, self.coordinator.membership.generation
        for rank in RANKS:
            self.actions += rank_events.on_rank_hello(
                job, 1, Hello(rank, incarnation, 1, 0, 2, policy=RestartPolicy.RESTART_ALL)
            )
        for rank in RANKS:
            own = {"own_step": self.own_steps[rank], "outdated_step": 10} if self.own_steps[rank] else {}
            joined = Join(rank, live, (rank,), {rank: frozenset(steps)}, frozenset(disk), incarnation=incarnation)
            self.actions += rank_events.on_join(
                job,
                1,
                rank,
                job.membership.generation,
                replace(joined, of_script=ScriptJoin(snapshot_every=self.every, **own)),
            )
        self.first = set(RANKS)
        return [action for action in self.actions if isinstance(action, Form)][-1].resume_step

    def restart(self, *steps, disk=()):
        lost = RankExited(1, self.coordinator.ranks[1].incarnation, "SIGKILL")
        self.actions += rank_events.on_rank_exited(self.coordinator, 1, lost)
        return self.join(steps, disk=disk)

    def step(self, step, ranks=RANKS, peers=False, sums=(), **parts):
        job = self.coordinator
        for rank in ranks:
            self.actions += rank_events.on_committed(
                job, rank, job.membership.generation, step, 1, 0.0, rank in self.first
            )
            self.first.discard(rank)
            digests = {"weights": step, "batch": step, **parts}
            neighbours = (1 - rank,) if peers else ()
            self.actions += job.recoveries.on_fingerprint(
                1, rank, Fingerprint(job.membership.generation, step, digests, neighbours, self.passive, sums)
            )

    def recover(self, step, unprotected=(), compared=({}, {}), carried=0):
        """Restart from `step`, and return the outcome after the ranks have reported what they have `compared`."""
        self.restart(step)
        generation = self.coordinator.membership.generation
        for rank in RANKS:
            self.send(rank, Restored(generation, step, inexact_since=carried, unprotected=unprotected, compares=True))
        self.step(step + 1)
        for rank in RANKS:
            self.send(rank, Compared(generation, step + 1, **compared[rank]))
        return self.events()[-1]["outcome"]

    def send(self, rank, message):
        self.actions += dispatch.on_rank_message(self.coordinator, rank, 0, message, 1, foreign=False)

    def train(self, *steps):
        for step in steps:
            self.step(step)

    def keep(self, step):
        """The answer when all ranks hold `step`."""
        holds = SnapshotReport(self.coordinator.membership.generation, step, frozenset({step - 1, step}))
        (keep,) = [keep for rank in RANKS for keep in rank_events.on_holds(self.coordinator, rank, holds)]
        return keep

    def events(self, kind="recovery"):
        return [one.event for one in self.actions if isinstance(one, Record) and one.event["event"] == kind]

    @property
    def line(self):
        return [one.line for one in self.actions if isinstance(one, Announce)][-1]


def test_the_job_resumes_one_snapshot_earlier_and_reports_when_every_rank_has_recomputed_the_step():
    job = Script()
    job.train(4, 5, 6)
    assert job.restart(5, 6) == 5
    job.step(6, ranks=[0])
    assert job.events() == []
    job.step(6, ranks=[1])
    (event,) = job.events()
    assert (event["outcome"], event["exact"], event["verified_steps"]) == ("verified", True, [6])
    assert job.line.endswith("verified: step 6 was recomputed with the same result")
    assert dispatch.status(job.coordinator)["exactness"]["verified_recoveries"] == 1


def noisy_job():
    """Each update moves the sums by 1, and the job has been restarted from step 5."""
    job = Script()
    for step in (4, 5, 6, 7):
        job.step(step, sums=(step, 0))
    assert job.restart(5) == 5
    return job


def test_an_update_that_differs_by_noise_is_restored_and_later_steps_are_not_compared():
    job = noisy_job()
    job.step(6, ranks=[0], sums=(6, 0))
    job.step(6, ranks=[1], weights=-1, sums=(6, 0.01))
    job.step(7, weights=-2, batch=-2, sums=(9, 0))
    (event,) = job.events()
    assert (event["outcome"], event["verified_steps"], event["unrepeatable"]) == ("restored", [], ["weights"])
    assert "restored: step 6 had the same batch; its update differs by less than 10%" in job.line
    assert job.events("inexact") == []


@pytest.mark.parametrize(
    ("second", "cause"),
    [
        ({"weights": -1, "sums": (6, 0.3)}, "kernels do not change an update by 30%"),
        ({"weights": -1, "batch": -1, "sums": (6, 0)}, "the loader returned different data"),
    ],
)
def test_nondeterministic_kernels_excuse_neither_a_large_difference_nor_another_batch(second, cause):
    job = noisy_job()
    job.step(6, ranks=[0], weights=-1, sums=(6, 0.01))
    job.step(6, ranks=[1], **second)
    assert job.events()[-1]["outcome"] == "differs"
    assert cause in job.line
    assert job.line.endswith("Run `holdfast check` to identify it")


def test_a_lost_value_is_named_beside_the_comparison_and_once_after_a_launch():
    job = Script()
    for rank in RANKS:
        job.send(rank, Restored(job.coordinator.membership.generation, 3, lost=("best",)))
    lines = [action.line for action in job.actions if isinstance(action, Announce)]
    assert lines == ["warning: the checkpoint lacks best, which training had changed"]
    job.train(4, 5, 6)
    job.restart(5, 6)
    job.send(1, Restored(job.coordinator.membership.generation, 5, lost=("best",)))
    job.train(6)
    assert (job.events()[-1]["outcome"], job.events()[-1]["lost"]) == ("restored", ["best"])
    assert job.line.endswith("restored: step 6 was recomputed with the same result, but a restart loses best")


def recover_without(job, step, name, **compared):
    job.restart(step)
    generation = job.coordinator.membership.generation
    job.send(0, Restored(generation, step, lost=(name,), compares=True))
    job.step(step + 1)
    job.send(0, Compared(generation, step + 1, **compared))
    return job.events()[-1]["outcome"]


def test_a_variable_is_named_by_one_recovery_and_is_lost_until_another_step_shows_it_back():
    job = Script(passive=True)
    job.train(4, 5, 6)
    assert recover_without(job, 5, "it", **OTHER) == "restored"
    assert job.line.endswith("a restart loses it")
    assert recover_without(job, 5, "it", **SAME) == "restored"
    assert job.line.endswith("a restart loses the values of the earlier warning")
    job.train(7, 8)
    assert recover_without(job, 7, "it", **SAME) == "verified"


def test_a_librarys_names_are_in_the_report_and_in_no_line():
    name = "trainer._timer [library]"
    job = Script(passive=True)
    job.send(0, Restored(job.coordinator.membership.generation, 3, lost=(name,)))
    job.train(4, 5, 6)
    assert recover_without(job, 5, name) == "restored"
    assert not [action for action in job.actions if isinstance(action, Announce) and "_timer" in action.line]
    assert ", but " not in job.line
    model = RunModel()
    for event in (*job.events("values_lost"), *job.events()):
        model.add_event({"time": 1.0, **event})
    assert [line.text for line in model.log if line.topic == "not restored"] == [name] * 2


def test_a_planned_change_of_data_is_recorded_once_and_is_exact():
    job = Script(passive=True)
    for rank in (0, 1):
        job.send(rank, Restored(job.coordinator.membership.generation, 3, data_changes=("code is new",)))
    assert [(event["step"], event["changes"]) for event in job.events("data_changed")] == [(3, ["code is new"])]
    assert not job.events("inexact")


def test_a_change_of_settings_is_recorded_and_is_exact():
    job = Script(passive=True)
    job.send(0, Restored(job.coordinator.membership.generation, 3, setting_changes=("lr", "seed", "lr")))
    assert [(event["step"], event["changes"]) for event in job.events("settings_changed")] == [(3, ["lr", "seed"])]
    assert not job.events("inexact")


def test_a_step_that_a_survivor_finds_non_finite_after_the_failure_is_not_compared():
    job = Script()
    job.train(4, 5, 6)
    fenced = job.coordinator.membership.generation
    job.actions += rank_events.on_rank_exited(job.coordinator, 1, RankExited(1, 0, "SIGKILL"))
    job.coordinator.recoveries.on_nonfinite(1, 0, NonFinite(fenced, 6, "0.weight", since=6))
    assert job.join((4, 5)) == 4
    job.train(5)
    job.step(6, weights=-1)
    assert [(event["outcome"], event["verified_steps"]) for event in job.events()] == [("verified", [5])]
    assert "NOT exact" not in job.line


@pytest.mark.parametrize(("passive", "avoided", "resumed"), [(False, 6, 5), (True, -1, 6)])
def test_the_step_that_a_recovery_passes_over_is_known_before_the_ranks_join(passive, avoided, resumed):
    job = Script(passive=passive)
    job.train(4, 5, 6)
    assert job.coordinator.recoveries.avoided_step() == avoided
    assert job.restart(5, 6) == resumed


def test_no_step_is_given_up_if_a_recorded_one_is_recomputed_anyway():
    job = Script()
    job.train(4, 5, 6)
    assert job.restart(4, 5) == 5


@pytest.mark.parametrize(("held", "outcome"), [((5, 6), "restored"), ((4, 5), "verified")])
def test_passive_verification_gives_up_no_step_and_compares_those_that_run_again(held, outcome):
    job = Script(passive=True)
    job.train(4, 5, 6)
    assert job.restart(*held) == held[1]
    job.step(held[1] + 1)
    assert [event["outcome"] for event in job.events()] == [outcome]


def test_a_difference_on_one_rank_names_the_step_the_rank_and_the_earliest_part():
    job = Script()
    job.train(4, 5, 6, 7)
    job.restart(4)
    job.step(5)
    job.step(6, ranks=[0])
    job.step(6, ranks=[1], weights=0, batch=0)
    (event,) = job.events()
    assert (event["outcome"], event["exact"]) == ("differs", False)
    assert [event["differs"][key] for key in ("step", "rank", "parts")] == [6, 1, ["batch", "weights"]]
    assert "NOT exact: step 6 differs" in job.line
    assert "the loader returned different data" in job.line
    assert job.keep(6).inexact_since == 6, "so that checkpoints and the next coordinator know it"


def test_reproducing_a_wrong_step_does_not_make_the_run_exact_again():
    job = Script()
    job.train(4, 5, 6)
    job.restart(5, 6)
    job.step(6, weights=0)
    assert job.restart(5) == 5
    job.step(6, weights=0)
    assert dispatch.status(job.coordinator)["exactness"]["inexact_since"] == 6
    assert [event["outcome"] for event in job.events()] == ["differs", "differs"]
    assert job.line.endswith("NOT exact: an earlier recovery of this script differed in step 6")


def test_a_difference_after_the_report_is_reported_by_itself():
    job = Script()
    job.train(*range(4, 12))
    job.restart(4)
    job.train(5, 6, 7, 8, 9)
    assert job.events()[0]["verified_steps"] == [5, 6, 7, 8]
    job.step(10, weights=0)
    assert [(event["since"], event["differs"]["step"]) for event in job.events("inexact")] == [(10, 10)]
    assert job.line.startswith("NOT exact: step 10 differs")


@pytest.mark.parametrize("why", ["one snapshot", "the older step is on disk", "safe_step was promised"])
def test_without_a_comparison_the_outcome_is_restored_and_the_line_does_not_say_exact(why):
    job = Script()
    job.train(4, 5, 6)
    if why == "safe_step was promised":
        job.keep(6)
    held = (5, 6) if why == "safe_step was promised" else (6,)
    assert job.restart(*held, disk=[5] if "disk" in why else []) == 6
    job.step(7)
    assert [event["outcome"] for event in job.events()] == ["restored"]
    assert "exact" not in job.line
    assert "verified" not in job.line


def test_a_recovery_from_an_old_checkpoint_is_reported_at_once():
    job = Script()
    job.train(*range(100, 150))
    assert job.restart(disk=[100]) == 100
    job.step(101)
    assert [event["outcome"] for event in job.events()] == ["restored"]


def test_a_step_is_given_up_only_once():
    job = Script()
    job.train(4, 5, 6)
    assert job.restart(5, 6) == 5
    job.step(6)
    assert job.restart(5, 6) == 6


@pytest.mark.parametrize(
    ("every", "reached", "restarts"), [(1, 1, True), (50, 48, True), (1, 8, False), (50, 56, False)]
)
def test_a_job_starts_again_from_step_0_only_if_it_had_not_passed_its_first_snapshot(every, reached, restarts):
    job = Script(every)
    job.step(reached)
    job.restart()
    assert any(isinstance(action, StopJob) for action in job.actions) != restarts
    assert sum(isinstance(action, Form) for action in job.actions) == 1 + restarts


def test_samples_that_missed_the_update_verify_nothing():
    job = Script()
    job.step(5, weights=1)
    job.step(6, weights=1)
    job.restart(5, 6)
    job.step(6, weights=1)
    assert job.events()[0]["outcome"] == "restored"


def test_a_failure_during_the_comparison_loses_no_report():
    job = Script()
    job.train(4, 5, 6)
    job.restart(5, 6)
    job.step(6, ranks=[0])
    job.restart(5)
    job.step(6)
    assert [event["outcome"] for event in job.events()] == ["restored", "verified"]


@pytest.mark.parametrize(("held", "outcome"), [((5, 6), "verified"), ((6,), "differs")])
def test_a_doubt_about_the_data_makes_the_run_inexact_unless_a_step_is_verified(held, outcome):
    job = Script()
    job.train(4, 5, 6)
    step = job.restart(*held)
    rank_events.on_restored(
        job.coordinator, 0, Restored(job.coordinator.membership.generation, step, doubt="other data may come")
    )
    job.step(step + 1)
    assert job.events()[0]["outcome"] == outcome
    assert job.coordinator.recoveries.exactness.since == (0 if outcome == "verified" else 7)


def test_equal_inputs_are_reported_for_the_ranks_that_had_them_and_verify_nothing():
    job = Script(passive=True)
    job.train(5, 6)
    assert job.recover(6, compared=({}, {"equal": ("model inputs",)})) == "restored"
    assert job.line.endswith("step 7 began with the same model inputs (1 rank); its result was not compared")


SAME = {"equal_state": ("it",)}
OTHER = {"other_state": ("it",)}
SOURCE = {"data_sources": ("it",)}


@pytest.mark.parametrize(
    ("step", "compared", "outcome"),
    [
        (5, ({}, {}), "differs"),
        (5, (SAME, SAME), "verified"),
        (5, (SAME, OTHER), "differs"),
        (5, (SOURCE, SOURCE), "verified"),
        (6, (SOURCE, SOURCE | {"equal": ("batch",)}), "differs"),
        (6, (SOURCE, SOURCE | {"equal": ("model inputs",)}), "restored"),
        (6, ({}, {"equal": ("model inputs",)}), "differs"),
    ],
)
def test_only_a_comparison_that_sees_unprotected_state_settles_the_doubt(step, compared, outcome):
    job = Script(passive=True)
    job.train(4, 5, 6)
    assert job.recover(step, ("it",), compared) == outcome


@pytest.mark.parametrize(("first", "step", "since"), [({}, 8, 0), (OTHER, 8, 7), ({}, 6, 7)])
def test_a_recovery_from_a_later_step_clears_a_doubt_that_was_not_confirmed(first, step, since):
    job = Script(passive=True)
    job.train(5, 6)
    assert job.recover(6, ("it",), (first, first)) == "differs"
    job.train(8)
    job.recover(step, ("it",), (SAME, SAME), carried=7)
    model = RunModel()
    for action in job.actions:
        if isinstance(action, Record):
            model.add_event({"time": 1.0, **action.event})
    assert job.keep(step).inexact_since == model.inexact.get(1, 0) == since


@pytest.mark.parametrize(("different", "since"), [((), 0), (("batch",), 7)])
def test_clearing_all_doubts_leaves_a_known_difference(different, since):
    job = Script(passive=True)
    job.train(5, 6)
    job.recover(6, ("it",), ({}, {"different": different}))
    record, _ = job.coordinator.recoveries.exactness.clear_doubts({"it"})
    assert record.event == {"event": "doubts_cleared", "cleared": ["it"], "since": since}


def test_a_doubt_about_the_data_outside_a_recovery_is_announced_once():
    job = Script()
    job.train(5, 6)
    doubt = Restored(job.coordinator.membership.generation, 6, doubt="other data may come")
    actions = [action for rank in (0, 1) for action in job.coordinator.recoveries.on_restored(rank, doubt)]
    assert actions == [
        Record({"event": "inexact", "since": 7, "reason": "other data may come"}),
        Announce("NOT exact until a comparison agrees: other data may come"),
    ]


def test_replicas_that_differ_stop_sharing_and_their_mixed_snapshot_is_never_restored():
    job = Script()
    job.step(5, peers=True)
    assert not job.keep(4).replicas_differ
    job.step(6, ranks=[0], peers=True)
    job.step(6, ranks=[1], peers=True, weights=0)
    assert job.keep(5).replicas_differ
    assert job.restart(5, 6) == 5
    job.step(6)
    job.step(7)
    assert job.restart(6) == 6, "the step has been snapshotted again"


def compare_shares(job, step, *sums):
    generation = job.coordinator.membership.generation
    for rank in RANKS:
        job.coordinator.recoveries.on_replica_sums(rank, ReplicaSums(generation, step, {"all": sums[rank]}, True))


def test_the_last_equal_snapshot_is_retained_while_a_later_one_is_mixed():
    job = Script()
    generation = job.coordinator.membership.generation
    compare_shares(job, 5, 1, 1)
    compare_shares(job, 6, 2, 3)
    report = SnapshotReport(generation, 6, frozenset({5, 6}))
    _, keep = (job.coordinator.recoveries.on_holds(rank, report, 0, -1) for rank in RANKS)
    assert (keep.sealed, keep.steps) == (5, {5})


@pytest.mark.parametrize(("disk", "resumed"), [([2], 2), ([], 0)])
def test_mixed_snapshots_count_as_missing(disk, resumed):
    job = Script()
    job.step(6)
    for step in (5, 6):
        compare_shares(job, step, 2, 3)
    assert job.restart(5, 6, disk=disk) == resumed


@pytest.mark.parametrize(
    ("own_steps", "snapshots", "resumed"), [((50, 50), (), 0), ((50, 0), (), 10), ((50, 50), (51,), 51)]
)
def test_the_scripts_own_checkpoint_wins_if_all_ranks_have_it_and_nothing_is_newer(own_steps, snapshots, resumed):
    job = Script()
    job.own_steps = own_steps
    job.step(52)
    assert job.restart(*snapshots, disk=[10]) == resumed


def test_ranks_that_ask_for_no_decision_still_learn_at_once_that_they_differ():
    job = Script()
    keep = job.keep(4)

    def replies(step, *weights):
        sent = [Fingerprint(keep.generation, step, {"weights": weights[rank]}, (1 - rank,)) for rank in RANKS]
        return [dispatch.on_rank_message(job.coordinator, rank, 0, sent[rank], 1, foreign=False) for rank in RANKS]

    assert replies(6, 1, 1) == [[], []]
    first, (event, warning, decision) = replies(7, 2, 3)
    assert (first, decision) == ([], replace(keep, replicas_differ=True))
    assert event.event["event"] == "replicas_differ"
    assert "the replicas differ" in warning.line
    assert replies(8, 4, 5) == [[], []]


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
def test_one_ranks_news_is_decided_although_the_other_is_quiet_and_never_commits_again(order):
    """As at a stop: rank 0 has saved step 99 just in time, and needs that buffer for step 100."""
    job, quiet, keeps, sent = Script().coordinator, [QuietSteps(), QuietSteps()], [RetentionDecision()], []

    def send(rank, holds):
        if holds is not None:
            sent.append(holds.step)
            keeps.extend(dispatch.on_rank_message(job, rank, 0, holds, 1, foreign=False))
            for other in RANKS:
                send(other, quiet[other].requested(keeps[-1]))

    for step in range(64, 100):
        for rank in order:
            held = frozenset({64, 99 if (rank, step) == (0, 99) else 32})
            send(
                rank,
                quiet[rank].filter(
                    SnapshotReport(job.membership.generation, step, held, every=64), keeps[-1], max(held)
                ),
            )
        assert free_buffer([32, 64], keeps[-1]) == 0
    assert {64, 99} <= set(sent) <= {64, 98, 99}
    assert free_buffer([99, 64], keeps[-1]) == 0
    assert not keeps[-1].is_pending


# ---- fingerprints


def fingerprint(entries, others=(), batch=None, groups=()):
    fingerprinter = Fingerprinter(CpuDevice())
    fingerprinter.note_batch(batch)
    return fingerprinter.take(entries, others, groups)()


@pytest.mark.parametrize(
    "tensor",
    [
        torch.arange(6000.0).view(10, 6, 10, 10).contiguous(memory_format=torch.channels_last),
        torch.arange(6000.0).view(60, 100).t(),
        torch.arange(6000.0).view(60, 100)[:, 10:20],
        torch.arange(6000.0)[100:],
        torch.tensor(3.0).expand(4, 4),
        torch.tensor(3.0),
        torch.empty(0, 3),
    ],
)
def test_a_sample_is_a_view_of_the_tensors_own_elements(tensor):
    view = sample(tensor, 64)
    assert set(view.tolist()) <= set(tensor.flatten().tolist())
    assert 0 < len(view) <= 128 or not tensor.numel()
    assert view.untyped_storage().data_ptr() == tensor.untyped_storage().data_ptr()


def test_a_fingerprint_depends_on_values_and_not_on_the_order_or_address_of_tensors():
    entries = [Entry(name, state, torch.randn(300, 300)) for name in "ab" for state in ("weight", "exp_avg")]
    entries.append(Entry("c", "weight", torch.randn(7).bfloat16()))
    first = fingerprint(entries)
    assert fingerprint([replace(entry, tensor=entry.tensor.clone()) for entry in reversed(entries)]) == first
    entries[1].tensor.mul_(1 + 2**-20)
    assert [part for part, digest in fingerprint(entries).items() if digest != first[part]] == ["optimizer state"]


def test_parts_have_the_names_of_the_users_objects_and_leave_out_timings():
    names = ("rng.torch", "user.ema.shadow[0]", "user.run.memory.sum", "user.trainer.metrics.seconds")
    others = [Entry(name, "extra", torch.ones(2)) for name in names]
    batch = {"x": torch.ones(2), "path": "a temporary file"}
    first = fingerprint([], others, batch, [{"lr": 0.1, "params": []}])
    assert sorted(first) == ["batch", "ema", "optimizer settings", "random generators", "run.memory"]
    second = fingerprint([], others, batch | {"path": "another one"}, [{"lr": 0.2, "params": []}])
    assert [part for part in first if first[part] != second[part]] == ["optimizer settings"]


def test_the_layout_of_an_objects_tensor_and_the_storage_behind_optimizer_state_do_not_matter():
    average = torch.randn(8, 16, 8, 8)
    layouts = [average, average.contiguous(memory_format=torch.channels_last)]
    first, second = (fingerprint([], [Entry("user.ema.0", "extra", one)]) for one in layouts)
    assert first == second
    entries, fingerprinter = [Entry("w", "momentum", torch.zeros(4))], Fingerprinter(CpuDevice())
    fingerprinter.take(entries, (), ())
    entries[0].tensor.data = torch.ones(4)
    assert fingerprinter.take(entries, (), ())() == fingerprint(entries)


def test_samples_read_from_host_memory_equal_those_that_torch_gathers(monkeypatch):
    tensors = [torch.randn(300, 300).t(), torch.randn(7).bfloat16(), torch.empty(0), torch.randn(90, 90)[:, ::2]]
    entries = [Entry(str(number), "weight", tensor) for number, tensor in enumerate(tensors)]
    sampler = StateSampler(CpuDevice())
    before = sampler.take(entries)
    tensors[1].data.add_(1)
    shared = fingerprint(after := sampler.take(entries))
    assert before() != after()
    assert all(tensor.untyped_storage().resizable() for tensor in tensors)
    monkeypatch.setattr("holdfast.runtime.base.snapshot.fingerprints.host_memory", lambda tensor: None)
    assert fingerprint(entries) == shared


def test_no_code_of_a_batch_runs_and_a_tensor_without_data_is_passed_over():
    class Rows(dict):
        __iter__ = __getitem__ = items = keys = None

    x = torch.ones(2)
    assert fingerprint([], batch=Rows(x=x, y=torch.empty(2, device="meta"))) == fingerprint([], batch=[x])


def test_the_steps_after_a_retained_snapshot_stay_comparable_however_many_follow():
    script = Script(passive=True)
    script.train(*range(1, 10))
    script.keep(8)
    script.train(*range(10, 100))
    assert script.restart(8) == 8
    script.train(9, 10, 11, 12)
    assert [(one["outcome"], one["verified_steps"]) for one in script.events()] == [("verified", [9, 10, 11, 12])]
