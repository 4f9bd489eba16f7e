"""Deprecated names work the way programs used them in the release that exported them."""

import importlib
import itertools
import struct

import pytest

from holdfast.ckpt.deprecated import ALIASES
from holdfast.ckpt.tensors import load
from holdfast.proto import errors

pytestmark = pytest.mark.filterwarnings("ignore:holdfast.*is deprecated:DeprecationWarning")


@pytest.mark.parametrize("module", ALIASES)
def test_each_alias_warns_at_the_line_that_uses_it_and_comes_with_a_star_import(module):
    old = importlib.import_module(f"holdfast.{module}")
    everything = {}
    exec(f"from {old.__name__} import *", everything)
    for name in ALIASES[module]:
        with pytest.warns(DeprecationWarning, match=f"{name} is deprecated") as caught:
            assert getattr(old, name) is everything[name]
        assert caught[0].filename == __file__
    assert not hasattr(old, "never_exported")


def test_a_checkpoint_is_written_from_state_plans(tmp_path):
    from holdfast.ckpt.universal.write import Details, StatePlan, WriteOptions, Writer

    with Writer(tmp_path / "out", WriteOptions(fsync=False)) as writer:
        writer.begin([StatePlan("w", "weight", "F32", (2,)), StatePlan("n", "buffer", "I64", (), "buffer")])
        writer.put("w", "weight", struct.pack("2f", 1.5, -2))
        writer.put("n", "buffer", struct.pack("q", 7))
        written = writer.commit(Details(metadata={"trainer": {"step": 3}}))
    assert written.tensor("n", "buffer").role == "buffer"
    assert {name: tensor.tolist() for name, tensor in load(tmp_path / "out").items()} == {"w": [1.5, -2], "n": 7}


def test_lost_shards_are_decoded():
    from holdfast.ckpt.memory.erasure import Code, decode, encode, engine

    data, parity, found = [b"left" * 16, b"more" * 16], [bytearray(64), bytearray(64)], [bytearray(64), bytearray(64)]
    encode(Code(2, 2), data, parity, using=engine())
    decode(Code(2, 2), {2: parity[0], 3: parity[1]}, dict(enumerate(found)))
    assert found == data


@pytest.mark.parametrize(("code", "spare"), [("none", 0), ("mirror", 1), ("rs:2+2", 2)])
def test_tolerance_and_lost_slots_agree_with_what_can_be_decoded(code, spare):
    from holdfast.ckpt.memory.placement import HostInfo, Redundancy, SlotInfo, decodable, lost_slots, place, tolerance

    hosts = [HostInfo(host, f"rack{host}") for host in range(5)]
    placement = place([SlotInfo(n, n, 9000 * (n + 1)) for n in range(5)], hosts, Redundancy.parse(code, 5), 1)
    assert tolerance(placement) == spare
    for lost in (one for count in range(5) for one in itertools.combinations(range(5), count)):
        data = {slot: frozenset({1}) for slot in range(5) if slot not in lost}
        parity = {row: frozenset({1}) for host in data for row in placement.parity_on(host)}
        gone = tuple(slot for slot, steps in decodable(placement, data, parity).items() if not steps)
        assert lost_slots(placement, lost) == gone
        assert tolerance(placement, lost) < 0 or not gone


def test_a_layout_is_what_a_mapping_file_parses_to():
    from holdfast.ckpt.universal.mapping import Layout, load_layout

    assert isinstance(load_layout("gpt2").inverted(), Layout)


def test_a_new_half_is_in_the_state_empty():
    from holdfast.ckpt.memory.arena import HEADER_BYTES, Half, State

    half = Half(bytearray(HEADER_BYTES), "job")
    half.format()
    assert half.state is State.EMPTY
    with pytest.raises(errors.SnapshotIncomplete, match="EMPTY") as caught:
        half.table()
    assert (caught.value.effect, caught.value.handled_by) == ("none", "ckpt")


def test_a_placement_takes_an_alignment_and_names_its_encoders():
    from holdfast.ckpt.memory.placement import HostInfo, Redundancy, SlotInfo, place

    hosts = [HostInfo(host, str(host)) for host in range(2)]
    placement = place([SlotInfo(0, 0, 100), SlotInfo(1, 1, 100)], hosts, Redundancy(1, 1), 1, align=10)
    assert placement.chunk == 100
    assert {stripe.data[0].slot: placement.encoder(stripe.number) for stripe in placement.stripes} == {0: 1, 1: 0}


def test_a_checkpoint_error_had_no_effect(tmp_path):
    with pytest.raises(errors.HoldfastError) as caught:
        load(tmp_path / "absent")
    assert (caught.value.effect, errors.PeerLost("gone").effect) == ("none", "unknown")


@pytest.mark.slow("imports the framework")
@pytest.mark.parametrize("framework", ["transformers", "lightning"])
def test_a_framework_entry_point_imports_under_its_public_name(framework):
    """The public modules also exist under `holdfast.runtime.public`, where they have no alias table."""
    pytest.importorskip(framework)
    importlib.import_module(f"holdfast.{framework}")
