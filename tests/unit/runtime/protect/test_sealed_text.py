"""Text that a program has not declared is stored only under its user's keys, and comes back with any of them."""

import binascii
import re
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import zstandard
from torch.utils.data import DataLoader

from holdfast.ckpt.memory import metadata
from holdfast.runtime.base.state import sealing
from holdfast.runtime.protect.data.loader import Batches
from holdfast.runtime.protect.frameworks.framework_state import ATTRIBUTES, held_by

TEXT = "made-up-credential"
VALUES = {
    "string": TEXT,
    "bytes": TEXT.encode(),
    "header": {"Authorization": TEXT},
    "key": {TEXT: 1.5},
    "nested": [(3, {TEXT})],
    "history": [{"step": step, "by": TEXT} for step in range(100)],
    "long": [TEXT * 20] * 60,
}


class Callback(SimpleNamespace):
    pass


class Rows:
    """Each read renews its session."""

    def __init__(self, value=TEXT):
        self.session = (None, 0)
        self.reads = 0
        self._log_in = lambda: value

    def __len__(self):
        return 8

    def __getitem__(self, index):
        self.reads += 1
        self.before = self.session[0]
        self.session = self._log_in(), self.reads
        return self.reads, repr(self.before) == repr(TEXT)


@pytest.fixture
def launch(tmp_path, monkeypatch):
    def begin(token="first", folder="run", home="home", resumed=""):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / home))
        place = folder if "://" in folder else str(tmp_path / folder)
        sealing.use_keys(token=token, folder=place, resumed=resumed and str(tmp_path / resumed))

    (tmp_path / "run").mkdir()
    begin()
    return begin


def stored(state):
    """The state as a restore gets it. Asserts that no encoding of the text is in it."""
    coded, tensors = metadata.encode(state, is_tensor=torch.is_tensor)
    layers = [repr(coded).encode(), *(tensor.numpy().tobytes() for _, tensor in tensors)]
    for layer in layers:
        assert TEXT.encode() not in layer
        for word in re.findall(rb"[\w+/]{16,}=*", layer):
            with suppress(binascii.Error, zstandard.ZstdError):
                layers.append(data := binascii.a2b_base64(word))
                layers.append(zstandard.decompress(data))
    return metadata.decode(coded, [tensor for _, tensor in tensors], expand=False)


def position_of(batches):
    """After two reads, because what only one read has set counts as a cache."""
    next(batches)
    next(batches)
    return stored(batches.state_dict())


def attributes():
    owners = {"reporter": Callback(session=None, calls=0), "counter": Callback(losses=[])}
    return SimpleNamespace(**owners, state=held_by(lambda: owners, [])[ATTRIBUTES])


def trained(value=TEXT):
    program = attributes()
    vars(program.reporter).update(session=value, calls=1)
    program.counter.losses += [0.5] * 100
    return stored(program.state.state_dict())


def restored(state):
    program = attributes()
    program.state.load_state_dict(state)
    return program


@pytest.mark.parametrize("value", VALUES.values(), ids=VALUES)
def test_text_of_any_shape_is_not_readable_and_comes_back(launch, value):
    assert restored(trained(value)).reporter.session == value
    again = Batches(DataLoader(rows := Rows("another")))
    again.load_state_dict(position_of(Batches(DataLoader(Rows(value)))))
    next(again)
    assert (rows.before, rows.reads) == (value, 3)


def test_text_is_sealed_without_a_checkpoint_folder_because_a_stop_saves_it_too(launch):
    sealing.use_keys(token="first", folder="", resumed="")
    state = trained()
    launch(token="second")
    assert restored(state).reporter.session == TEXT


def test_a_workers_text_is_not_readable_and_comes_back(launch):
    def batches(value):
        return Batches(DataLoader(Rows(value), num_workers=1, multiprocessing_context="fork"))

    again = batches("another")
    again.load_state_dict(position_of(batches(TEXT)))
    assert [part.item() for part in next(again)] == [3, True]


@pytest.mark.parametrize(
    "later",
    [
        {"folder": "s3://bucket/run", "home": "spare"},
        {"token": "next", "home": "pod"},
        {"token": "next", "folder": "s3://bucket/copy"},
        {"token": "next", "folder": "branch", "home": "pod", "resumed": "run/trainer-2/step-00000001"},
    ],
    ids=["token", "folder", "home", "folder of a branch's source"],
)
def test_each_key_is_enough(launch, tmp_path, later):
    state = trained()
    assert [path.stat().st_mode & 0o777 for path in tmp_path.rglob("*key")] == [0o600, 0o600]
    launch(**later)
    assert restored(state).reporter.session == TEXT


def test_without_a_key_only_the_objects_with_text_start_over_and_are_named(launch):
    state = trained()
    loaders = [Batches(DataLoader(Rows(value))) for value in (TEXT, (1, 2.5, np.arange(3), torch.ones(2)))]
    positions = list(map(position_of, loaders))
    launch(token="other", folder="copy", home="colleague")
    program = restored(state)
    assert (vars(program.reporter), len(program.counter.losses)) == ({"session": None, "calls": 0}, 100)
    assert program.state.missing == ["session, calls of reporter"]
    for position, reads in zip(positions, (1, 3), strict=True):
        again = Batches(DataLoader(rows := Rows("another")))
        again.load_state_dict(position)
        next(again)
        assert rows.reads == reads
        assert ("Rows.session" in str(again.exact)) == (reads == 1)


@pytest.mark.parametrize(("content", "mode"), [("the user's", 0o600), ("a" * 64 + "\n", 0o644)])
def test_a_file_that_is_no_private_key_is_left_alone_and_seals_nothing(launch, tmp_path, content, mode):
    path = tmp_path / "run" / sealing.KEY_FILE
    path.write_text(content)
    path.chmod(mode)
    state = trained()
    launch(token="other", home="colleague")
    assert (restored(state).reporter.session, path.read_text()) == (None, content)


def test_numbers_create_no_key_and_a_log_is_not_encrypted_again(launch, tmp_path, monkeypatch):
    trained([1.5, 2])
    assert not list(tmp_path.rglob("*key"))
    program = attributes()
    program.reporter.session = [{"loss": float(step)} for step in range(1024 + 256)]
    first = program.state.state_dict()
    monkeypatch.setattr(sealing, "_encrypted", partial(pytest.fail, "encrypted again"))
    assert program.state.state_dict() == first
