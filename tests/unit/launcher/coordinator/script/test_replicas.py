"""What the coordinator does about the checksums of a script's replicas."""

from holdfast.launcher.coordinator.script.replicas import Mismatch, Replicas
from holdfast.proto.messages.agent import Announce
from holdfast.proto.messages.replicas import ReplicaSums


def lines(actions):
    return [action.line for action in actions if isinstance(action, Announce)]


def differing(replicas, generation, step, *, must_agree):
    assert replicas.compare(0, ReplicaSums(generation, step, {"all": 1}, must_agree=must_agree)) is None
    return replicas.compare(3, ReplicaSums(generation, step, {"all": 2}, must_agree=must_agree))


def test_only_checksums_of_one_generation_step_and_group_are_compared():
    replicas = Replicas()
    reports = [ReplicaSums(1, 5, {"a": 1}), ReplicaSums(1, 5, {"b": 2}), ReplicaSums(1, 6, {"a": 3})]
    reports.append(ReplicaSums(2, 5, {"a": 4}))
    assert [replicas.compare(rank, report) for rank, report in enumerate(reports)] == [None] * 4
    assert replicas.compare(7, ReplicaSums(1, 5, {"a": 1, "b": 9})) == Mismatch(5, (1, 7))


def test_without_an_audit_a_difference_is_reported_once_even_if_a_redo_has_removed_it():
    replicas = Replicas()
    mismatch = differing(replicas, 1, 5, must_agree=False)
    assert not replicas.goes_back(1, mismatch)
    assert len(lines(replicas.accept(mismatch))) == 1
    replicas.invalid_from(6)
    assert replicas.is_accepted
    replicas.invalid_from(5)
    assert not replicas.is_accepted
    assert lines(replicas.accept(mismatch)) == []


def test_an_audit_goes_back_before_the_earliest_difference_until_all_ranks_have_passed_it():
    replicas = Replicas()
    assert replicas.goes_back(1, differing(replicas, 1, 8, must_agree=True))
    assert replicas.goes_back(1, differing(replicas, 1, 7, must_agree=True))
    assert (replicas.unequal_from(1), replicas.unequal_from(2)) == (7, 0)
    assert replicas.on_equal(ReplicaSums(2, 6, {}), ranks=1) == []
    assert replicas.on_equal(ReplicaSums(2, 8, {}), ranks=2) == []
    assert "transient" in lines(replicas.on_equal(ReplicaSums(2, 8, {}), ranks=2))[0]
    assert replicas.goes_back(2, differing(replicas, 2, 20, must_agree=True))


def test_a_difference_that_a_redo_repeats_is_the_scripts():
    replicas = Replicas()
    assert replicas.goes_back(1, differing(replicas, 1, 8, must_agree=True))
    assert not replicas.goes_back(2, differing(replicas, 2, 8, must_agree=True))
