"""All ranks of a `protect()` script restart when one is lost, and find each other again."""

from dataclasses import replace

from holdfast.launcher.coordinator import dispatch
from holdfast.launcher.coordinator.events import host_events, rank_events
from holdfast.launcher.coordinator.job import Job
from holdfast.launcher.coordinator.state.actions import Action
from holdfast.launcher.messages import WarmRanks
from holdfast.proto.global_batch import GlobalBatch
from holdfast.proto.messages.agent import Adopt, Beat, RankExited, RankStarted, Retire, StopJob
from holdfast.proto.messages.rank import Fence, Form, Hello, Join, RestartPolicy, ScriptJoin, SnapshotReport

from support.coordinator import (
    S,
    host,
    of,
    published_state,
)

STORE = "host0:7"


class Script:
    """Three ranks of a `protect()` script on three hosts."""

    def __init__(self, *, spread: bool = True, min_ranks: int = 0, batch: GlobalBatch | None = None) -> None:
        self.batch = batch
        self.job, self.held = Job(3, lease_ns=6 * S, spread=spread, min_ranks=min_ranks), dict[int, frozenset[int]]()
        for rank in range(3):
            dispatch.on_agent_hello(self.job, S, host(rank, capacity=2 if spread else 1), [(rank, 0, 100 + rank)])
        self.formed = self.join(live=0)

    def join(self, live: int = -1) -> list[Action]:
        """Let all ranks reach `protect()` and join."""
        actions: list[Action] = []
        for rank, slot in self.job.ranks.items():
            rank_events.on_rank_hello(
                self.job,
                S,
                Hello(
                    rank,
                    slot.incarnation,
                    1,
                    slot.host,
                    self.job.membership.world_size,
                    0,
                    live,
                    policy=RestartPolicy.RESTART_ALL,
                ),
            )
        for rank, slot in self.job.ranks.items():
            held = {rank: self.held.get(rank, frozenset[int]())}
            joined = Join(
                rank, live, (rank,), held, incarnation=slot.incarnation, generation=self.job.membership.generation
            )
            joined = replace(joined, of_script=ScriptJoin(global_batch=self.batch))
            actions = rank_events.on_join(self.job, S, rank, self.job.membership.generation, joined)
        for told in self.job.book.all.values():  # the required agents acknowledge it
            actions += self.job.publisher.on_agent_acknowledged(told.index, self.job.term, self.job.publisher.number)
        return actions

    def exited(self, rank: int) -> list[Action]:
        slot = self.job.ranks[rank]
        return dispatch.on_agent_message(
            self.job, slot.host, RankExited(rank, slot.incarnation, "SIGKILL"), 2 * S, foreign=False
        )

    def started(self, rank: int, incarnation: int, store: str = STORE) -> list[Action]:
        told = RankStarted(rank, incarnation, 9, "standby", store)
        return dispatch.on_agent_message(self.job, self.job.ranks[rank].host, told, 2 * S, foreign=False)


def orders(actions: list[Action]) -> list[tuple[int, int, str]]:
    """Rank, incarnation and store of each."""
    adopts = [action for action in actions if isinstance(action, Adopt)]
    assert all(adopt.policy.coordinated for adopt in adopts)
    return [(adopt.rank, adopt.incarnation, adopt.store) for adopt in adopts]


def test_one_lost_rank_restarts_all_ranks_and_the_first_opens_the_store() -> None:
    script = Script()
    lost = script.exited(1)
    assert len(of(Fence, lost)) == 1
    assert orders(lost) == [(0, 1, "")]
    assert orders(script.started(0, 1)) == [(1, 1, STORE), (2, 1, STORE)]
    assert orders(script.started(2, 1)) == []
    again = dispatch.on_agent_hello(script.job, 2 * S, host(1, capacity=2), [(1, 0, 101)])
    assert orders(again) == [(1, 1, STORE)], "the order is repeated for an agent that may have missed it"
    assert orders(script.started(1, 1)) == []
    script.held = {rank: frozenset({6, 7}) for rank in range(2)} | {2: frozenset({6})}
    (form,) = of(Form, script.join())
    assert isinstance(form, Form)
    assert form.resume_step == 6


def test_a_rank_that_dies_before_it_has_joined_takes_the_others_with_it() -> None:
    script = Script()
    script.exited(1)
    script.started(0, 1)
    script.started(1, 1)
    assert orders(script.exited(1)) == [(0, 2, "")], "they may be waiting for it already"
    assert script.exited(0) != []
    late = RankExited(2, 1, "exit 1")
    assert orders(dispatch.on_agent_message(script.job, 2, late, 2 * S, foreign=False)) == [], (
        "the store belongs to the previous incarnation"
    )


def test_ranks_of_a_lost_host_get_another_one_before_all_start() -> None:
    script = Script()
    host_events.on_agent_gone(script.job, 2 * S, 0)
    lost = host_events.on_probe(script.job, 2 * S, 0, refused=True)
    (first,) = orders(lost)
    assert (first[0], first[2]) == (0, "")
    assert script.job.ranks[0].host == 1
    assert [adopt.on_hosts for adopt in of(Adopt, lost)] == [(2, 0, 2)], "two ranks there, on the first of two hosts"
    (last,) = [adopt for adopt in of(Adopt, script.started(0, first[1])) if adopt.rank == 2]
    assert last.on_hosts == (1, 1, 2)


def test_without_any_committed_step_the_script_begins_again_and_after_one_it_does_not() -> None:
    script = Script()
    script.exited(2)
    (form,) = of(Form, script.join())
    assert isinstance(form, Form)
    assert form.fresh
    script.job.membership.step = 4
    script.exited(2)
    assert of(Form, script.join()) == []


def test_ranks_of_a_host_that_is_lost_with_its_coordinator_start_with_all_others() -> None:
    script = Script()
    job = Job.from_cluster(3, published_state([script.job.publisher.publish()]), 2 * S, lease_ns=6 * S)
    for index in (1, 2):
        dispatch.on_agent_hello(job, 2 * S, host(index, capacity=2), [(index, 0, 100 + index)])
    lost = host_events.on_probe(job, 2 * S, 0, refused=True)
    assert orders(lost) == [(0, 2, "")], "before any of the ranks has called"
    assert orders(job.restart.on_store(STORE)) == [(0, 2, STORE), (1, 2, STORE), (2, 2, STORE)]


def test_ranks_without_a_host_start_with_all_others_though_another_coordinator_waited_for_one() -> None:
    script = Script(spread=False)
    lost = [*host_events.on_agent_gone(script.job, 2 * S, 0), *host_events.on_probe(script.job, 2 * S, 0, refused=True)]
    assert orders(lost) == []
    job = Job.from_cluster(3, published_state(lost), 2 * S, lease_ns=6 * S, spread=False)
    for index in (1, 2):
        assert orders(dispatch.on_agent_hello(job, 2 * S, host(index), [(index, 0, 100 + index)])) == []
    came = dispatch.on_agent_hello(job, 2 * S, host(-1, name="spare"), [])
    assert [(rank, store) for rank, _, store in orders(came)] == [(0, "")]


def test_a_coordinator_that_takes_over_continues_to_decide_which_snapshots_are_needed() -> None:
    script = Script()
    job = Job.from_cluster(3, published_state([script.job.publisher.publish()]), 2 * S, lease_ns=6 * S)
    holds = SnapshotReport(job.membership.generation, 7, frozenset({6, 7}))
    assert [len(rank_events.on_holds(job, rank, holds)) for rank in range(3)] == [0, 0, 1]


def test_a_coordinator_that_takes_over_learns_from_the_agents_that_ranks_restart_together() -> None:
    script = Script()
    script.exited(1)
    script.started(0, 1)
    job = Job(3, lease_ns=6 * S, generation=2)
    told = replace(host(0), index=0)
    dispatch.on_agent_hello(job, 3 * S, told, [(0, 1, 9)])
    assert orders(job.restart.on_store(STORE)) == [], "it does not continue its predecessor's restart"
    assert orders(host_events.on_beat(job, 3 * S, 0, Beat())) == [(0, 2, "")]
    rank_events.on_rank_started(job, 3 * S, 0, 2, 10, 0, "fresh")
    assert {rank for rank, _, _ in orders(job.restart.on_store(STORE))} == {1, 2}
    assert of(StopJob, dispatch.on_tick(job, 3 * S)) == []


def test_an_elastic_script_restarts_with_fewer_consecutive_ranks_and_with_all_when_a_host_joins() -> None:
    script = Script(spread=False, min_ranks=2)
    job = script.job
    lost = [*host_events.on_agent_gone(job, S, 1), *host_events.on_probe(job, S, 1, refused=True)]
    assert of(Retire, lost) == [Retire(2, 2, 0)]
    adopts = [one for one in (*lost, *script.started(0, job.ranks[0].incarnation)) if isinstance(one, Adopt)]
    assert [(one.rank, one.host, one.world_size) for one in adopts] == [(0, 0, 2), (1, 2, 2)]
    held = {slot: frozenset({6, 7} if slot < 2 else {6}) for slot in range(3)}
    for rank in range(2):
        rank_events.on_join(
            job,
            S,
            rank,
            job.membership.generation,
            Join(rank, -1, (rank,), held, incarnation=job.ranks[rank].incarnation),
        )
    assert (job.membership.step, len(job.membership.members)) == (6, 2), "the share of rank 2 is needed too"
    assert orders(dispatch.on_agent_hello(job, S, host(3), [])) == [], (
        "not before the two ranks have snapshotted a step"
    )
    rank_events.on_committed(job, 0, job.membership.generation, 7, S, 1.0, True)
    grown = rank_events.on_committed(job, 0, job.membership.generation, 8, S, 1.0, False)
    assert [one.world_size for one in grown if isinstance(one, Adopt)] == [3]


def test_a_restart_is_warm_only_if_every_rank_has_a_standby_for_this_world_size() -> None:
    def first_order(*reports: WarmRanks) -> tuple[Script, Adopt]:
        script = Script()
        for index, report in enumerate(reports):
            dispatch.on_agent_message(script.job, index, report, S, foreign=False)
        return script, of(Adopt, script.exited(1))[0]

    ready = [WarmRanks((rank,), 3) for rank in range(3)]
    for last in (WarmRanks(), WarmRanks((2,), 4), WarmRanks((1,), 3)):
        assert not first_order(*ready[:2], last)[1].warm
    for source in ("warm", "standby"):
        script, order = first_order(*ready)
        assert order.warm
        others = dispatch.on_agent_message(script.job, 0, RankStarted(0, 1, 9, source, STORE), 2 * S, foreign=False)
        assert [one.warm for one in of(Adopt, others)] == [source == "warm"] * 2, "all ranks do as the first did"


def lose_host(job: Job, index: int) -> list[Action]:
    return [*host_events.on_agent_gone(job, S, index), *host_events.on_probe(job, S, index, refused=True)]


def test_an_elastic_script_uses_the_largest_number_of_ranks_that_fits_its_global_batch() -> None:
    batch = GlobalBatch(ranks=3, accumulation=1)
    script = Script(spread=False, min_ranks=1, batch=batch)
    job = script.job
    lost = lose_host(job, 1)
    assert of(Retire, lost) == [Retire(2, 2, 0)]
    assert [(one.world_size, one.global_batches) for one in lost if isinstance(one, Adopt)] == [(1, (batch,))]
    dispatch.on_agent_hello(job, S, host(2), [])
    assert job.assignment.holders() == {0: 0}, "a second rank would not fit"
    successor = Job.from_cluster(3, job.publisher.publish().cluster, S, min_ranks=1)
    dispatch.on_agent_hello(successor, S, host(2), [])
    assert successor.assignment.holders() == {0: 0}
    dispatch.on_agent_hello(job, S, host(3), [])
    assert sorted(job.assignment.holders().values()) == [0, 2, 3]


def test_it_waits_for_a_host_if_only_fewer_than_the_minimum_would_fit() -> None:
    job = Script(spread=False, min_ranks=2, batch=GlobalBatch(ranks=3, accumulation=1)).job
    assert orders(lose_host(job, 1)) == []
    back = dispatch.on_agent_hello(job, S, host(3), [])
    assert [one.world_size for one in back if isinstance(one, Adopt)] == [3]


def test_ranks_that_resume_with_a_batch_that_they_cannot_share_restart_as_fewer() -> None:
    script = Script(spread=False, min_ranks=1, batch=GlobalBatch(ranks=4, accumulation=1))
    assert of(Form, script.formed) == []
    assert [one.world_size for one in script.formed if isinstance(one, Adopt)] == [2]
