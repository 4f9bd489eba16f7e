"""A rank's handling of coordinator orders: those of an ended generation have no effect, however late they arrive."""

import pytest

from holdfast.proto.errors import Fenced
from holdfast.proto.messages.rank import (
    Address,
    Addresses,
    Committed,
    Fence,
    Form,
    Goodbye,
    Hello,
    Join,
    RankMessage,
    Suspect,
    WhereAre,
)
from holdfast.runtime.base.rank.protocol import RankProtocol


def fence(generation: int) -> Fence:
    return Fence(generation, f"rank {generation} lost")


def form(generation: int, step: int) -> Form:
    return Form(generation, (), step)


def join(generation: int, trainer: int = 1) -> Join:
    return Join(1, 5, (1,), {}, generation=generation, trainer=trainer)


def addresses(generation: int) -> Addresses:
    return Addresses(generation, {1: b"there"})


@pytest.fixture
def rank() -> RankProtocol:
    """A rank that was fenced into generation 3 and is joining it."""
    rank = RankProtocol(Hello(1, 0, 7, 0, 2))
    rank.on_order(fence(3))
    rank.send(join(3))
    return rank


def begun(rank: RankProtocol, *unsent: RankMessage) -> list[type]:
    """Return the messages that the rank sends on a new stream after its hello."""
    hello, *others = rank.opened(unsent)
    assert isinstance(hello, Hello)
    return [type(message) for message in others]


def test_a_late_answer_to_an_older_generation_is_no_answer_to_this_one(rank: RankProtocol) -> None:
    rank.on_order(form(2, step=7))
    assert rank.formed(3) is None
    rank.on_order(form(3, step=5))
    rank.on_order(form(2, step=7))
    assert rank.formed(3) == form(3, step=5)


def test_a_generation_that_ended_while_forming_is_not_entered(rank: RankProtocol) -> None:
    rank.on_order(form(3, step=5))
    rank.on_order(fence(4))
    with pytest.raises(Fenced, match="rank 4 lost"):
        rank.formed(3)
    assert rank.target == 4


def test_a_fence_wakes_the_group_of_an_older_generation_and_no_other(rank: RankProtocol) -> None:
    rank.on_order(form(3, step=5))
    assert rank.on_order(fence(2)) is rank.on_order(fence(3)) is None
    rank.check()
    assert rank.on_order(fence(4)) == fence(4)
    with pytest.raises(Fenced):
        rank.check()


def test_addresses_of_another_generations_members_are_not_taken(rank: RankProtocol) -> None:
    rank.on_order(form(3, step=5))
    assert rank.on_order(addresses(2)) is None
    assert rank.on_order(addresses(3)) == addresses(3)


def test_a_join_is_sent_once_on_every_stream_until_it_is_answered(rank: RankProtocol) -> None:
    assert begun(rank) == begun(rank, join(3)) == [Join]
    rank.on_order(form(3, step=5))
    assert begun(rank) == []
    assert rank.opened(())[0].generation == 3, "its hello says that it is in it"


def test_a_coordinator_that_missed_the_join_receives_the_ranks_address(rank: RankProtocol) -> None:
    rank.send(join(3).with_trainer(address=b"here"))
    rank.on_order(form(3, step=5))
    assert rank.opened(())[1:] == [Address(3, b"here")]
    rank.on_order(fence(4))
    assert begun(rank) == []


def test_messages_of_an_ended_generation_are_not_resent_except_the_goodbye(rank: RankProtocol) -> None:
    rank.on_order(form(3, step=5))
    rank.send(WhereAre(3, (0,)))
    rank.send(Suspect(3, "reset"))
    rank.send(Goodbye(3, 9))
    assert begun(rank) == [WhereAre, Suspect, Goodbye]
    rank.on_order(fence(4))
    assert begun(rank) == [Goodbye]


def test_unsent_progress_reports_are_sent_on_the_next_stream_only(rank: RankProtocol) -> None:
    committed = Committed(3, 6, 1.0, first=True)
    rank.on_order(form(3, step=5))
    rank.send(committed)
    assert begun(rank, committed) == [Committed]
    assert begun(rank) == []


def test_a_goodbye_for_one_trainer_is_not_resent_after_joining_the_next(rank: RankProtocol) -> None:
    """It would count as a goodbye for the next trainer."""
    goodbye = Goodbye(3, 9)
    rank.on_order(form(3, step=5))
    rank.send(goodbye)
    rank.send(join(3, trainer=2))
    assert begun(rank, goodbye) == [Join]
