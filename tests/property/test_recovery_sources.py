"""For any rank reports, every rank can carry out the chosen recovery, and the recovery is exact whenever possible."""

from hypothesis import example, given
from hypothesis import strategies as st

from holdfast.proto.messages.rank import Join, TrainerJoin
from holdfast.proto.recovery.fallback import INEXACT, MODES, decide, layout_of
from holdfast.proto.recovery.neighbours import Average, Copy, plan_rebuild
from holdfast.proto.recovery.resume_step import Impossible, Resume, decide_resume


@st.composite
def jobs(draw: st.DrawFn) -> list[Join]:
    """Reports after a barrier that only some ranks passed: a step apart or dead, with any snapshots and checkpoints."""
    stages, replicas = draw(st.integers(1, 5)), draw(st.integers(1, 2))
    edges, shadows = draw(st.booleans()), draw(st.booleans())
    step = draw(st.integers(1, 12))
    steps = st.frozensets(st.integers(0, step + 1), max_size=2)
    held = {rank: draw(steps) for rank in range(stages * replicas)}
    reports = []
    for rank in range(stages * replicas):
        stage = rank % stages
        layers = {stage + 1: "block"}
        if edges:
            layers |= {0: "embedding"} if stage == 0 or (shadows and stage == 1) else {}
            layers |= {stages + 1: "head"} if stage == stages - 1 or (shadows and stage == stages - 2) else {}
        state = draw(st.sampled_from(["applied", "ready", "before", "dead"]))
        live = {"applied": step, "dead": -1}.get(state, step - 1)
        ready = step if state == "ready" else -1
        told = live if draw(st.booleans()) else -1
        peers = tuple(range(stage, stages * replicas, stages))
        kept = held if draw(st.booleans()) else {rank: held[rank]}
        disk = draw(st.sampled_from([frozenset(), frozenset({max(0, step - 3)}), frozenset({step})]))
        reports.append(
            Join(
                rank,
                live,
                peers,
                kept,
                disk,
                of_trainer=TrainerJoin(ready_step=ready, reported_step=told, layers=layers),
            )
        )
    return reports


def everywhere(reports: list[Join], slot: int) -> frozenset[int]:
    return frozenset().union(*(report.held.get(slot, frozenset()) for report in reports))


# Both replicas of the second stage are lost, and the checkpoint of the present step can be read on one host only.
ONE_SEES_THE_DISK = [
    Join(0, 2, (0, 2), {}, of_trainer=TrainerJoin(layers={0: "block"})),
    Join(1, -1, (1, 3), {1: frozenset({1})}, frozenset({2}), of_trainer=TrainerJoin(layers={1: "block"})),
    Join(2, 2, (0, 2), {}, of_trainer=TrainerJoin(layers={0: "block"})),
    Join(3, -1, (1, 3), {3: frozenset({1})}, of_trainer=TrainerJoin(layers={1: "block"})),
]


@given(jobs(), st.sampled_from(MODES))
@example(ONE_SEES_THE_DISK, "stale")
@example(ONE_SEES_THE_DISK, "neighbours")
def test_replicas_resume_from_the_same_state(reports: list[Join], mode: str) -> None:
    decision = decide(mode, reports)
    if isinstance(decision, Resume) and not decision.fresh:
        state = {rank: one if one.kind in INEXACT else "exact" for rank, one in decision.sources.items()}
        assert [one.rank for one in reports if len({state[peer] for peer in one.peers}) > 1] == []


@given(jobs(), st.sampled_from(MODES))
def test_every_chosen_source_is_available(reports: list[Join], mode: str) -> None:  # noqa: C901
    decision = decide(mode, reports)
    if isinstance(decision, Impossible):
        assert decision.missing
        return
    if decision.fresh:
        assert all(report.live_step < 0 for report in reports)
        return
    by_rank = {report.rank: report for report in reports}
    usable = {r for r, s in decision.sources.items() if s.kind in ("live", "ready")}
    for rank, source in decision.sources.items():
        mine = by_rank[rank]
        match source.kind:
            case "live":
                assert mine.live_step == decision.step
            case "ready":
                assert mine.of_trainer.ready_step == decision.step
                assert any(r.live_step == r.of_trainer.reported_step == decision.step for r in reports), (
                    "some rank must be able to report the step"
                )
            case "peer":
                assert source.peer in usable & set(mine.peers)
            case "snapshot":
                assert all(decision.step in mine.held.get(peer, ()) for peer in mine.peers)
            case "parity":
                assert all(decision.step in everywhere(reports, peer) for peer in mine.peers)
            case "disk":
                assert decision.step in mine.disk
            case "stale":
                assert source.step < decision.step
                assert all(source.step in everywhere(reports, peer) for peer in mine.peers)
                assert {decision.sources[peer].step for peer in mine.peers} == {source.step}
            case "neighbours":
                plan = plan_rebuild(layout_of(reports), rank, usable, {})
                assert plan.missing == ()
                for recipe in plan.recipes:
                    ranks = [t.rank for t in recipe.terms] if isinstance(recipe, Average) else [recipe.from_rank]
                    assert set(ranks) <= usable
                    assert not isinstance(recipe, Copy) or recipe.exact == (recipe.layer == recipe.from_layer)


@given(jobs(), st.sampled_from(MODES))
def test_recovery_is_exact_if_an_exact_source_has_the_step(reports: list[Join], mode: str) -> None:
    decision = decide(mode, reports)
    if not isinstance(decision, Resume) or decision.fresh:
        return
    usable = {r for r, s in decision.sources.items() if s.kind in ("live", "ready")}
    for report in reports:
        if decision.sources[report.rank].kind in INEXACT:
            assert mode != "exact"
            assert not usable & set(report.peers)
            assert not all(decision.step in everywhere(reports, peer) for peer in report.peers)
            assert not all(decision.step in reports[peer].disk for peer in report.peers)


@given(jobs(), st.sampled_from(MODES))
def test_every_mode_resumes_if_exact_recovery_can(reports: list[Join], mode: str) -> None:
    if isinstance(decide_resume(reports), Resume):
        assert isinstance(decide(mode, reports), Resume)
