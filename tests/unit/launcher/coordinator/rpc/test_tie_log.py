"""The tie-break log in a real folder."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from holdfast.launcher.agent.rendezvous.file_format import RendezvousFile, Round
from holdfast.launcher.coordinator.rpc.tie_log import append
from holdfast.launcher.coordinator.state.tie_break import Claim, Verdict
from holdfast.proto.messages.agent import Term


def claim(host: str, epoch: int) -> Claim:
    return Claim(frozenset({host}), (Term(1, "leader"), epoch), (Term(1, "leader"), epoch))


def test_each_epoch_has_one_winner_however_often_the_halves_ask(tmp_path: Path) -> None:
    with ThreadPoolExecutor(2) as pool:
        for epoch in range(1, 10):
            claims = [claim("a", epoch), claim("b", epoch)]
            verdicts = list(pool.map(partial(append, tmp_path), claims))
            assert set(verdicts) == {Verdict.GRANTED, Verdict.REFUSED}
            assert list(pool.map(partial(append, tmp_path), claims)) == verdicts


def test_no_host_of_a_replaced_round_wins_a_tie(tmp_path: Path) -> None:
    file = RendezvousFile(tmp_path / "rendezvous")
    old = Round(name="old")
    file.tie_folder(old).mkdir()
    assert append(file.tie_folder(old), claim("a", 1)) is Verdict.GRANTED
    assert file.begin(Round(name="new"), old)
    with pytest.raises(FileNotFoundError):
        append(file.tie_folder(old), claim("a", 1))
