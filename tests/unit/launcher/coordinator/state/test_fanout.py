"""Each rank's Form contains what it needs for its part in the generation, and no more."""

from itertools import permutations

from hypothesis import given
from hypothesis import strategies as st

from holdfast.launcher.coordinator.state.fanout import AddressBook, links, rank_messages, spans
from holdfast.proto.messages.rank import Addresses, Form, Join, Participant, RankOrder, Source, TrainerJoin
from holdfast.proto.net.codec import body_of


def formed(sources: dict[int, Source], ranks: range = range(64), **more: object) -> dict[int, Form]:
    """The Form that each rank receives."""
    members = tuple(Participant(rank, 0, rank // 8, sources.get(rank, Source("live"))) for rank in ranks)
    return {rank: body_of(RankOrder, order) for rank, order in rank_messages(Form(3, members, 7, **more))}  # type: ignore[arg-type]


def test_only_the_sender_and_the_receiver_of_state_are_listed_to_each_other() -> None:
    forms = formed({5: Source("peer", peer=9), 11: Source("snapshot")})
    assert forms[5].sources[5] == forms[9].sources[5] == Source("peer", peer=9)
    assert forms[11].sources[11].kind == "snapshot"
    assert not forms[0].members
    assert forms[0].sources[0].kind == "live"
    assert all(form.ranks == tuple(range(64)) for form in forms.values())


def test_all_ranks_learn_that_one_needs_the_barrier_result() -> None:
    forms = formed({3: Source("ready"), 4: Source("ready")})
    assert all("ready" in {source.kind for source in form.sources.values()} for form in forms.values())
    assert forms[4].sources[4].kind == forms[3].sources[3].kind == "ready"


def test_all_ranks_learn_that_one_restores_from_disk() -> None:
    sources = {3: Source("disk"), 4: Source("disk"), 5: Source("ready"), 6: Source("peer", peer=3)}
    forms = formed(sources)
    assert all({"disk", "ready"} <= {source.kind for source in form.sources.values()} for form in forms.values())
    assert {rank: forms[rank].sources[rank] for rank in sources} == sources
    assert forms[3].sources[6] == sources[6]
    assert all(len(form.members) == len(form.sources) <= 3 for form in forms.values())


def test_all_know_all_sources_when_stages_are_rebuilt_from_others() -> None:
    forms = formed({3: Source("neighbours"), 4: Source("snapshot")})
    assert {form.members for form in forms.values()} == {forms[3].members}
    assert len(forms[3].members) == 64


def joins(talked: dict[int, tuple[tuple[int, ...], int, int]]) -> dict[int, Join]:
    """Joins from a mapping of rank -> its links, and the first and the last Form that it received."""
    return {
        rank: Join(rank, 7, (rank,), {}, of_trainer=TrainerJoin(links=others, address_since=since, last_form=last))
        for rank, (others, since, last) in talked.items()
    }


def test_a_rank_gets_the_addresses_of_its_links_and_of_the_ranks_that_link_to_it() -> None:
    wanted = links(joins({0: ((1, 2), 0, 0), 1: ((0,), 0, 0), 2: ((), 0, 0)}))  # 2 is a new process
    assert wanted == {0: {1, 2}, 1: {0}, 2: {0}}
    where = {rank: bytes([rank]) for rank in wanted}
    forms = formed({}, range(3), addresses=where, links=wanted)
    assert {rank: form.addresses for rank, form in forms.items()} == {
        0: {1: b"\1", 2: b"\2"},
        1: {0: b"\0"},
        2: {0: b"\0"},
    }


def test_an_address_that_a_rank_has_is_not_sent_again() -> None:
    assert links(joins({0: ((1, 2), 1, 4), 1: ((0,), 4, 4), 2: ((), 0, 0)})) == {0: {2}, 2: {0}}


def test_a_rank_that_missed_a_form_gets_the_addresses_that_came_with_it() -> None:
    assert links(joins({0: ((1, 2), 1, 3), 1: ((), 4, 4), 2: ((0, 1), 1, 4)})) == {0: {1}}


FORMS = st.tuples(st.integers(0, 3), st.integers(0, 3))


@given(st.dictionaries(st.integers(0, 5), st.tuples(st.lists(st.integers(0, 6)).map(tuple), FORMS), min_size=1))
def test_an_address_is_sent_exactly_if_one_of_the_two_ranks_lists_the_other_and_it_is_new(
    talked: dict[int, tuple[tuple[int, ...], tuple[int, int]]],
) -> None:
    joined = joins({rank: (others, *forms) for rank, (others, forms) in talked.items()})
    assert {(rank, other) for rank, others in links(joined).items() for other in others} == {
        (one.rank, other.rank)
        for one, other in permutations(joined.values(), 2)
        if other.rank in one.of_trainer.links or one.rank in other.of_trainer.links
        if not other.of_trainer.address_since or other.of_trainer.address_since > one.of_trainer.last_form
    }


def test_spans_leave_out_absent_ranks() -> None:
    assert spans((0, 1, 2, 5, 7, 8)) == (0, 2, 5, 5, 7, 8)


def test_a_requested_address_is_sent_once_it_is_known() -> None:
    book = AddressBook(3, {1: b"one"})
    assert book.on_question(0, (1, 2)) == [Addresses(3, {1: b"one"}, (0,))]
    assert book.on_address(2, b"two") == [Addresses(3, {2: b"two"}, (0,))]
    assert book.on_address(4, b"four") == []
