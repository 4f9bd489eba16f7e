"""A hostile pickle cannot run code or exhaust resources, and the error names what it attempted."""

import contextlib
import io
import os
import pickle
import struct
import tracemalloc
import zipfile
from collections import OrderedDict
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from holdfast.ckpt.formats.deepspeed.read import stage_of
from holdfast.ckpt.formats.pickles.inert import Global, Instance, Ordered
from holdfast.ckpt.formats.pickles.pickling import Construct, dumps
from holdfast.ckpt.formats.pickles.unpickle import COPIES_BYTES, loads
from holdfast.ckpt.formats.torch_files.read import Stored, read_torch
from holdfast.ckpt.universal.errors import CheckpointError, CorruptError, UnsafeError, UnsupportedError

NONE: frozenset[tuple[str, str]] = frozenset()
POINT = ("frame.work", "Point")


def op(text: str) -> bytes:
    return text.encode("latin-1")


def short(text: str) -> bytes:
    return b"\x8c" + bytes([len(text)]) + text.encode()


class Bomb:
    """Pickles to a call of `function`."""

    def __init__(self, function: Any, *args: Any) -> None:
        self.call = (function, args)

    def __reduce__(self) -> Any:
        return self.call


@pytest.mark.parametrize("protocol", range(6))
def test_plain_values_come_through_every_protocol(protocol: int) -> None:
    value: dict[Any, Any] = {
        "a": [1, -1, 2**40, -(2**70), 0.5, True, None, "text", ()],
        "b": OrderedDict(x=(1, 2, 3, 4)),
        3: {},
    }
    assert loads(pickle.dumps(value, protocol), allowed=NONE) == value
    if protocol > 1:
        assert loads(pickle.dumps({"s": {1, 2}, "b": b"\0\xff"}, protocol), allowed=NONE) == {
            "s": {1, 2},
            "b": b"\0\xff",
        }


@pytest.mark.parametrize("protocol", range(6))
@pytest.mark.parametrize("function", [os.system, eval, exec, getattr, __import__, open, os.unlink])
def test_a_call_is_refused_by_the_name_of_what_it_calls(tmp_path: Path, function: Any, protocol: int) -> None:
    marker = tmp_path / "executed"
    data = pickle.dumps({"weights": Bomb(function, f"touch {marker}")}, protocol)
    with pytest.raises(UnsafeError, match=function.__name__) as error:
        loads(data, allowed=NONE)
    assert error.value.exit_code == 5
    assert not marker.exists()


@pytest.mark.parametrize(
    ("data", "name"),
    [
        (b"cos\nsystem\n(S'id'\ntR.", "os.system"),
        (b"(S'id'\nios\nsystem\n.", "os.system"),
        (b"(cposix\nsystem\nX\x02\0\0\0ido.", "posix.system"),
        # The name is assembled from what was on the stack and in the memo.
        (b"\x80\x04" + short("os") + b"\x94" + short("system") + b"0h\0" + short("popen") + b"\x93.", "os.popen"),
        (b"\x80\x04" + short("builtins") + short("__import__.__call__") + b"\x93.", "builtins.__import__.__call__"),
        # An allowed name first: REDUCE inside of the arguments of a REDUCE.
        (b"ccollections\nOrderedDict\n(cbuiltins\neval\n(S'1'\ntRtR.", "builtins.eval"),
        (b"\x80\x02ccollections\nOrderedDict.__init__\n.", "collections.OrderedDict.__init__"),
        (b"\x80\x02ctorch.hub\nload\n.", "torch.hub.load"),
        (b"\x80\x02c\xd0\xbes\nsystem\n.", "\u043es.system"),
    ],
)  # fmt: skip
def test_a_name_is_refused_however_it_is_spelt(data: bytes, name: str) -> None:
    with pytest.raises(UnsafeError, match=name.replace(".", r"\.")):
        loads(data, allowed=NONE)


def test_the_extension_registry_is_refused() -> None:
    for data in (b"\x80\x02\x82\x01.", b"\x80\x02\x83\x01\0.", b"\x80\x02\x84\x01\0\0\0."):
        with pytest.raises(UnsafeError, match="extension"):
            loads(data, allowed=NONE)


def test_an_allowed_name_becomes_an_inert_stand_in() -> None:
    data = dumps(Construct(Global(*POINT), (1, 2), {"x": 3}, new=True))
    value = loads(data, allowed=frozenset({POINT}))
    assert isinstance(value, Instance)
    assert (str(value.cls), value.args, value.get("x")) == ("frame.work.Point", (1, 2), 3)


@pytest.mark.parametrize(
    "data",
    [
        b"\x80\x02]}X\x01\0\0\0aK\x01sb.",  # state for a list
        b"\x80\x02K\x01}b.",  # state for a number
        b"\x80\x02cframe.work\nPoint\n}b.",  # state for a name
        b"\x80\x02X\x02\0\0\0os)R.",  # a call of text
        b"\x80\x02cframe.work\nPoint\nK\x01R.",  # arguments that are not a tuple
        b"\x80\x02]K\x01K\x02s.",  # an item for a list
        b"\x80\x02}K\x01a.",  # an append to a dictionary
        b"\x80\x02}]K\x02s.",  # a list for a key
    ],
)
def test_state_and_calls_go_only_where_they_belong(data: bytes) -> None:
    with pytest.raises((CorruptError, UnsafeError)):
        loads(data, allowed=frozenset({POINT}))


def test_state_is_kept_and_never_set() -> None:
    hostile = {"__class__": "x", "__dict__": {"get": 1}, "cls": "os.system", "__setstate__": 1}
    value = loads(dumps(Construct(Global(*POINT), (), hostile)), allowed=frozenset({POINT}))
    assert type(value) is Instance
    assert str(value.cls) == "frame.work.Point"
    assert value.get("cls") == "os.system"


def test_a_tensor_has_no_state_that_a_file_could_set() -> None:
    here = Stored("a.pt", 0, "F32", (1,), (1,))
    elsewhere = b"(X\x0b\0\0\0/etc/passwdK\0X\x03\0\0\0F32K\1\x85K\1\x85X\0\0\0\0l"
    with pytest.raises(CorruptError, match="state of a plain value"):
        loads(b"\x80\x02NQ" + elsewhere + b"b.", allowed=NONE, persistent=lambda pid: here)


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"\x80\x02" + b"(" * 5000 + b".", "one value"),
        (b"\x80\x02X\xff\xff\xff\xffabc.", "too early"),
        (b"\x80\x04\x8d" + struct.pack("<Q", 1 << 62) + b"abc.", "too early"),
        (b"\x80\x04\x8a\xff" + b"\x01" * 20, "too early"),
        (b"I" + b"9" * 5000 + b"\n.", "to int"),
        (b"\x80\x02h\x07.", "Memo value"),
        (b"\x80\x020.", "MARK"),
        (b"\x80\x02K\x01K\x02.", "one value"),
        (b"\x80\x02K\x01Q.", "persistent"),
        (b"\x80\x05\x97.", "opcode"),
        (b"\x80\x09N.", "protocol"),
        (b"S'\\z'\n.", "opcode"),  # for which Python would warn
        (b"", "pickle is malformed"),
        (b"\x80\x02N", "pickle is malformed"),
    ],
)  # fmt: skip
def test_bombs_and_broken_pickles_end_in_one_clear_error(data: bytes, why: str) -> None:
    with pytest.raises(CorruptError, match=why):
        loads(data, allowed=NONE)


@pytest.mark.parametrize(
    ("data", "why"),
    [
        (b"\x80\x02" + b")" + b"\x85" * 5000 + b".", "too deeply nested or expands"),
        (b"\x80\x02]" + b"".join(b"q%ch%c\x86" % (i, i) for i in range(60)) + b".", "too deeply nested or expands"),
        (b"\x80\x02\x8b" + struct.pack("<i", 2000) + b"\x01" * 2000 + b".", "integer"),
        (b"\x80\x02]q\0h\0" + b"\x85" * 5000 + b"a.", "too deeply nested or expands"),
    ],
)  # fmt: skip
def test_a_pickle_beyond_a_limit_is_not_called_corrupt(data: bytes, why: str) -> None:
    with pytest.raises(UnsupportedError, match=f"{why}.* limit"):
        loads(data, allowed=NONE)


def test_a_cycle_and_a_call_of_a_result_become_stand_ins() -> None:
    [inner] = loads(b"\x80\x02]q\0h\0a.", allowed=NONE)
    assert str(inner.cls) == "holdfast.CyclicReference"
    call = loads(b"\x80\x02cframe.work\nPoint\n)R)R.", allowed=frozenset({POINT}))
    assert (str(call.cls), call.args[0].cls) == ("operator.call", Global(*POINT))


@pytest.mark.parametrize("key", [((1, 2), 3), 2**70])
def test_an_expensive_key_is_hashed_by_identity(key: Any) -> None:
    [found] = loads(pickle.dumps({key: 1}), allowed=NONE)
    assert (found.args, hash(found)) == ((key,), object.__hash__(found))


@settings(max_examples=400, deadline=None)
@given(st.binary(max_size=200))
def test_random_bytes_raise_only_holdfast_errors(data: bytes) -> None:
    for prefix in (b"", b"\x80\x02", b"\x80\x04\x95"):
        try:
            loads(prefix + data, allowed=frozenset({POINT}))
        except CheckpointError:
            continue


@settings(max_examples=200, deadline=None)
@given(st.integers(0, 10_000), st.binary(min_size=1, max_size=4))
def test_a_damaged_pickle_raises_only_holdfast_errors(at: int, patch: bytes) -> None:
    good = pickle.dumps({"a": [1, 2.5, "x"] * 3, "b": OrderedDict(y=(1, {2}, b"z")), "c": ("t", None, True)}, 4)
    at %= len(good)
    try:
        loads(good[:at] + patch + good[at + len(patch) :], allowed=NONE)
    except CheckpointError:
        return


BOMB = b"\x80\x02]q\0(" + b"N" * 50_000 + b"e0"  # a long list, to be taken from the memo
COPIES = b"h\0\x85R0" * 20_000


def peak_bytes(data: bytes) -> int:
    """Return the peak memory used to read `data`, whether or not that succeeds."""
    tracemalloc.start()
    try:
        with contextlib.suppress(CheckpointError):
            loads(data, allowed=None)
        return tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "data",
    [
        b"\x80\x02Nr\xfe\xff\xff\x7f.",  # a memo index that would need a huge memo
        b"Np2147483646\n.",
        b"\x80\x04\x8e" + struct.pack("<Q", 1 << 36) + b"abc.",  # bytes that the file does not have
        b"\x80\x04\x8b" + struct.pack("<i", (1 << 31) - 1) + b"\1.",
        b"\x80\x02cbuiltins\nbytes\n\x8a\x05\0\0\0\0\x10\x85R.",
        b"\x80\x02cbuiltins\nbytearray\n\x8a\x05\0\0\0\0\x10\x85R.",
        BOMB + b"cbuiltins\nlist\nq\1" + COPIES.replace(b"h\0", b"h\1h\0") + b"N.",  # one list, copied again and again
        BOMB + b"cframe.work\nPoint\nq\1" + COPIES.replace(b"h\0", b"h\1h\0") + b"N.",
    ],
)  # fmt: skip
def test_memory_is_bounded_by_the_file_size(data: bytes) -> None:
    assert peak_bytes(data) < COPIES_BYTES + 100 * len(data)


TWICE = b"\x80\x02)" + b"q\0h\0\x86" * 60  # expands to 2**60 empty tuples
DEEP = b"\x80\x02)" + b"\x85" * 200_000
AROUND = (b"}%bNs.", b"}(%bNu.", b"(%bNd.", b"\x8f(%b\x90.", b"(%b\x91.")


@pytest.mark.parametrize(
    ("tuples", "around"),
    [
        *(pytest.param(TWICE, around, id=f"wide-{index}") for index, around in enumerate(AROUND)),
        *(pytest.param(DEEP, one, id=f"deep-{i}", marks=pytest.mark.long if i else ()) for i, one in enumerate(AROUND)),
    ],
)
def test_nested_tuples_are_refused_as_keys_before_python_hashes_them(tuples: bytes, around: bytes) -> None:
    with pytest.raises(UnsupportedError, match="too deeply nested or expands"):
        loads(around % tuples, allowed=NONE)


VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**80), 2**80) | st.floats(allow_nan=False) | st.text() | st.binary(),
    lambda inner: st.lists(inner) | st.tuples(inner, inner) | st.dictionaries(st.text() | st.integers(-5, 5), inner),
    max_leaves=20,
)


@settings(max_examples=200, deadline=None)
@given(VALUES)
def test_a_plain_value_is_read_as_python_reads_it(value: Any) -> None:
    for protocol in range(2, 6):
        assert loads(pickle.dumps(value, protocol), allowed=NONE) == value


@settings(max_examples=200, deadline=None)
@given(VALUES)
def test_python_reads_a_written_pickle_as_the_same_value(value: Any) -> None:
    assert pickle.loads(dumps(value)) == value
    assert loads(dumps(value), allowed=NONE) == value


def test_many_items_are_batched_and_names_are_memoised() -> None:
    value = Ordered({f"k{i}": list(range(i % 7)) for i in range(3000)})
    assert pickle.Unpickler(io.BytesIO(dumps(value))).load() == OrderedDict(value)


def test_an_enum_that_is_pickled_by_name_is_data_and_a_private_attribute_is_not(tmp_path: Path) -> None:
    def read(member: str) -> Any:
        stage = Global("deepspeed.runtime.zero.config", "ZeroStageEnum")
        with zipfile.ZipFile(tmp_path / "state.pt", "w") as file:
            file.writestr(
                "data.pkl", dumps({"zero_stage": Construct(Global("__builtin__", "getattr"), (stage, member))})
            )
        return read_torch(tmp_path, "state.pt")

    assert [stage_of(read(member)) for member in ("optimizer_states", "gradients", "weights")] == [1, 2, 3]
    with pytest.raises(UnsafeError):
        read("__subclasses__")
