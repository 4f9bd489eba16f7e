"""Which buffer (half) a snapshot may overwrite: the rule alone, and in a model of ranks with lagging parity.

In the model, every rank has two snapshot buffers and every host two parity buffers. At a barrier all ranks learn what
the others hold, and each starts a snapshot if the rule allows it. A step's parity completes on a host some time after
all ranks hold the step, or never if they do not hold it long enough. The properties state the invariants.
"""

from dataclasses import dataclass, field

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from holdfast.ckpt.parity.store import CompleteParity as ParityBuffer
from holdfast.ckpt.parity.store import choose_buffer as choose_parity_buffer
from holdfast.proto.ids import NO_STEP
from holdfast.proto.recovery.durability import STALL_S, Durability, Holdings, ParityProgress, newest_common
from holdfast.runtime.base.snapshot.double_buffer import barrier_decision, buffer_for_stop, free_buffer

NO = NO_STEP


def choose_protected_buffer(
    steps: list[int], step: int, *, sealed: int, protected: int, must: bool = False, stalled: bool = False
) -> int | None:
    durability = Durability(sealed, protected, placement=1, stalled=stalled)
    return free_buffer(steps, barrier_decision(steps, step, durability, must=must))


# ---- the rule -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("steps", "sealed", "protected", "buffer"),
    [
        ([NO, NO], NO, NO, 0),  # nothing yet
        ([0, NO], 0, NO, 1),  # the first has no parity yet: the other half is empty
        ([0, 1], 1, NO, None),  # parity may be in progress for either
        ([0, 1], 1, 0, None),  # 1 is what a lost process resumes from, 0 what a lost host does
        ([0, 1], 1, 1, 0),  # parity has caught up
        ([2, 1], 2, 2, 1),
        ([2, 1], 2, 1, None),
        ([5, NO], 5, 5, 1),
        ([NO, 5], 5, 5, 0),
        ([4, NO], 4, NO, 1),
        ([6, 5], 5, 5, 0),  # 6 is not complete on every rank, so the job cannot resume from it
    ],
)
def test_a_buffer_that_recovery_may_need_is_not_overwritten(
    steps: list[int], sealed: int, protected: int, buffer: int | None
) -> None:
    assert choose_protected_buffer(steps, max(steps) + 1, sealed=sealed, protected=protected) == buffer


def test_new_snapshots_replace_those_that_wait_for_parity_only_once_it_has_stalled() -> None:
    assert choose_protected_buffer([3, 5], 5000, sealed=5, protected=3) is None
    assert choose_protected_buffer([3, 5], 6, sealed=5, protected=3, stalled=True) == 1, "never the protected one"
    assert choose_protected_buffer([3, 5], 6, sealed=5, protected=NO, stalled=True) == 0, "never the newest common one"


def test_parity_has_stalled_only_if_it_has_on_every_host() -> None:
    assert not Durability.of([Holdings(stalled=1), Holdings()], 1).stalled
    assert Durability.of([Holdings(stalled=1), Holdings(stalled=1)], 1).stalled


def test_a_stall_counts_from_the_last_change_that_was_seen() -> None:
    progress = ParityProgress()
    assert not any(progress.is_stalled(1000.0 * blocks, blocks) for blocks in range(1, 6))
    assert not progress.is_stalled(5000 + STALL_S, 5)
    assert not progress.is_stalled(5001 + STALL_S, 5, allowance_s=2.0)
    assert progress.is_stalled(5001 + STALL_S, 5)
    assert not progress.is_stalled(9000.0, 6)


def test_the_resume_step_and_the_last_step_are_kept_at_once() -> None:
    assert choose_protected_buffer([3, 5], 6, sealed=5, protected=3, must=True) == 1
    assert choose_protected_buffer([3, 5], 6, sealed=5, protected=NO, must=True) == 0


@given(st.lists(st.integers(NO, 30), min_size=2, max_size=2), st.integers(0, 40), st.booleans(), st.data())
def test_the_protected_step_is_never_overwritten_and_the_common_step_only_when_given_up(
    steps: list[int], ahead: int, must: bool, data: st.DataObject
) -> None:
    sealed, protected = data.draw(st.sampled_from([*steps, NO])), data.draw(st.sampled_from([*steps, NO]))
    step = max(*steps, 0) + ahead
    stalled = data.draw(st.booleans())
    buffer = choose_protected_buffer(steps, step, sealed=sealed, protected=protected, must=must, stalled=stalled)
    if buffer is None:
        assert not must or {sealed, protected} >= set(steps), "what must be kept is left out only if there is no room"
        return
    overwritten = steps[buffer]
    assert overwritten in (NO, sealed) or overwritten != protected
    assert overwritten == NO or overwritten != protected
    if not (must or stalled) or protected == NO:
        assert overwritten == NO or overwritten != sealed


@given(st.lists(st.integers(NO, 30), min_size=2, max_size=2, unique=True), st.data())
def test_without_parity_the_newest_step_that_all_hold_stays(steps: list[int], data: st.DataObject) -> None:
    keep = data.draw(st.sampled_from([*steps, NO]))
    chosen = buffer_for_stop(steps, max(steps), keep)
    assert steps[chosen] in (NO, *(step for step in steps if step != keep))
    assert free_buffer(steps, barrier_decision(steps, max(steps) + 1, Durability(keep))) == chosen
    assert buffer_for_stop(steps, max(steps) - 1, keep) is None


# ---- reports at the barrier --------------------------------------------------------------------------------


def told(*ranks: tuple[int, ...]) -> list[Holdings]:
    return [Holdings(*rank) for rank in ranks]


def test_a_step_is_protected_once_every_host_has_its_parity_under_this_placement() -> None:
    assert Durability.of(told((4, 5, 7, 5), (4, 5, 7, 5)), 7) == Durability(5, 5, 7)
    assert Durability.of(told((4, 5, 7, 5), (4, 5, 6, 5)), 7).protected == NO, "one host's parity has another placement"
    assert Durability.of(told((4, 5, 7, 5), (4, 5, 7, NO)), 7).protected == NO
    assert Durability.of(told((4, 5, 0, 5), (4, 5, 0, 5)), 0).protected == NO, "a job without parity"
    assert Durability.of(told((4, 5, 7, 5), (3, 4, 7, 4)), 7).sealed == 4


def test_a_step_that_one_host_left_out_is_not_protected() -> None:
    """Host 0 has parity of 0 and 10, host 1 of 0 and 1: no step newer than 0 is protected, least of all 1."""
    assert Durability.of(told((1, 10, 1, 10), (1, 10, 1, 1)), 1, Durability(10, 0, 1)).protected == NO, (
        "nor is 0: no rank holds it"
    )
    assert Durability.of(told((0, 10, 1, 10), (0, 10, 1, 1)), 1, Durability(10, 0, 1)).protected == 0


def test_parity_of_a_step_that_no_rank_holds_any_more_protects_nothing() -> None:
    assert Durability.of(told((10, 1, 1, 0), (10, 1, 1, 0)), 1).protected == NO


# ---- the model ------------------------------------------------------------------------------------------------


@dataclass
class Model:
    """`ranks` hosts with one rank each, training indefinitely."""

    ranks: int
    step: int = 0
    buffers: list[list[int]] = field(default_factory=list)
    parity: list[list[int]] = field(default_factory=list)
    filling: list[tuple[int, int] | None] = field(default_factory=list)
    keep: int = NO
    kept: Durability = field(default_factory=Durability)
    late: int = 0
    progress: ParityProgress = field(default_factory=ParityProgress)

    def __post_init__(self) -> None:
        self.buffers = [[NO, NO] for _ in range(self.ranks)]
        self.parity = [[NO, NO] for _ in range(self.ranks)]
        self.filling = [None] * self.ranks

    def held(self) -> set[int]:
        """Return the steps that are complete on every rank."""
        return set(self.buffers[0]).intersection(*self.buffers[1:]) - {NO}

    def protected(self) -> set[int]:
        """Return the steps that survive the loss of any host: held by all ranks, with parity on all hosts."""
        return self.held().intersection(*self.parity)

    def barrier(self) -> None:
        """Commit a step on all ranks, and snapshot it if the rule allows."""
        stalled = self.progress.is_stalled(self.step * STALL_S / 4, repr((self.buffers, self.parity, self.filling)))
        rows = [Holdings(*self.buffers[rank], 1, max(self.parity[rank]), stalled=stalled) for rank in range(self.ranks)]
        self.kept = Durability.of(rows, 1, self.kept)
        self.step += 1
        buffer = choose_protected_buffer(
            self.buffers[0], self.step, sealed=self.kept.sealed, protected=self.kept.protected, stalled=stalled
        )
        if buffer is not None:
            self.late += self.kept.sealed != NO and stalled
            for rank in range(self.ranks):
                self.buffers[rank][buffer] = self.step
            self.keep = max(self.keep, self.kept.protected)

    def encode(self, host: int) -> None:
        """Finish a host's current encoding if the ranks still hold that step, and start on their newest common step."""
        if self.filling[host] is not None:
            buffer, step = self.filling[host]
            self.filling[host] = None
            if step in self.held():
                self.parity[host][buffer] = step
        newest = newest_common(self.buffers)
        if newest == NO or newest in self.parity[host] or max(self.parity[host]) > self.keep >= 0:
            return  # nothing to do, or the buffer to overwrite is about to be reported to the ranks
        whole = [ParityBuffer(buffer, 1, step) for buffer, step in enumerate(self.parity[host]) if step != NO]
        buffer = choose_parity_buffer(whole, self.keep, lambda _, step: all(step in p for p in self.parity))
        self.parity[host][buffer] = NO
        self.filling[host] = buffer, newest


RANKS = 3
MOVES = st.lists(st.integers(0, RANKS), min_size=1, max_size=120)
"""0: the ranks take a step; i: host i - 1 advances its parity."""


def _play(moves: list[int]) -> None:
    model = Model(RANKS)
    for at, move in enumerate(moves):
        before, sealed, late = model.protected(), newest_common(model.buffers), model.late
        if move == 0:
            model.barrier()
        else:
            model.encode(move - 1)
        told = model.kept.protected
        if move == 0 and told != NO:
            assert told in before, f"move {at}: {told} is called protected, but only {before} is; {model}"
            assert told in model.protected(), f"move {at}: what is called protected was overwritten; {model}"
        if model.late == late and sealed != NO:
            assert newest_common(model.buffers) >= sealed, f"move {at}: what all held was overwritten; {model}"


@settings(max_examples=600, deadline=None, derandomize=True, phases=(Phase.generate,))
@given(MOVES)
def test_a_step_reported_as_protected_is_and_stays_protected_however_parity_lags(moves: list[int]) -> None:
    _play(moves)


@settings(max_examples=300, deadline=None, derandomize=True)
@given(st.lists(st.permutations(range(1, RANKS + 1)), min_size=1, max_size=40), st.integers(1, 3))
def test_parity_that_keeps_up_protects_ever_newer_steps(orders: list[list[int]], steps: int) -> None:
    """If hosts lag by only a few steps, snapshots are not skipped forever."""
    model = Model(RANKS)
    for order in orders:
        for _ in range(steps):
            model.barrier()
        for _ in range(2):
            for host in order:
                model.encode(host - 1)
    for _ in range(2):
        model.barrier()
    assert model.kept.protected > NO
    assert model.kept.protected >= model.step - 2 * steps - 2
