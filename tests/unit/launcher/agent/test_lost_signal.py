"""A lost stop signal is raised again, but never into a shutdown. The tests send the timer's signal themselves."""

import contextlib
import signal

import pytest

from holdfast.launcher.agent import lost_signal
from holdfast.launcher.agent.services.write_limit import StopSignals


class Stop(Exception):
    pass


@contextlib.contextmanager
def checking(signals, *, is_ending=False):
    check = lost_signal.LostSignalCheck(signals, lambda: is_ending)
    with contextlib.closing(check):
        check.start(Stop())
        yield


def is_raised_again():
    try:
        signal.raise_signal(signal.SIGALRM)
    except Stop:
        return True
    return False


@pytest.fixture(autouse=True)
def no_timer(monkeypatch):
    monkeypatch.setattr(lost_signal, "CHECK_S", 3600.0)


def test_the_exception_is_raised_as_often_as_it_is_lost():
    with checking(StopSignals()):
        assert [is_raised_again(), is_raised_again()] == [True, True]


def test_the_cleanup_after_the_exception_is_not_interrupted():
    with checking(StopSignals()):
        try:
            raise Stop
        except Stop:
            assert not is_raised_again()
            try:
                raise OSError from None
            except OSError:
                assert not is_raised_again()


def test_neither_the_start_of_the_ranks_nor_an_ending_host_is_interrupted():
    signals = StopSignals()
    with checking(signals), signals.held():
        assert not is_raised_again()
    with checking(signals, is_ending=True):
        assert not is_raised_again()


def test_closing_leaves_no_timer_and_restores_the_handler():
    before = signal.getsignal(signal.SIGALRM)
    with checking(StopSignals()):
        assert signal.getitimer(signal.ITIMER_REAL)[0] > 0
    assert signal.getitimer(signal.ITIMER_REAL)[0] == 0
    assert signal.getsignal(signal.SIGALRM) is before
