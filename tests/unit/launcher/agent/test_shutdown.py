"""How jobs end: when stopped ranks may exit, cleanup after a killed agent, and how a rank handles signals."""

import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

from holdfast.ckpt.ipc.daemon import stop_signals_blocked
from holdfast.ckpt.memory import manager
from holdfast.ckpt.memory.manager import watch_ranks
from holdfast.launcher.agent.ranks.failure_detector import LOST, Standing, settled
from holdfast.launcher.agent.services.daemons import Protection
from holdfast.launcher.agent.services.process import LocalJob
from holdfast.proto.lease import PAGE_BYTES, LeasePage, Phase, Word
from holdfast.proto.linux import ProcessHandle

ROOT = Path(__file__).resolve().parents[4]


def at(step: int, *, owes: bool = False, recovers: bool = False) -> Standing:
    return Standing(step, owes, recovers)


@pytest.mark.parametrize(
    ("ranks", "may_end"),
    [
        ([at(7), at(7)], True),
        ([at(7), at(7, owes=True)], False),  # it is still snapshotting the step that the other has reported
        ([at(7), at(6)], False),  # it is about to pass the barrier that the other one has passed
        ([at(7), at(6, owes=True)], False),  # it is in the optimizer
        ([at(7), at(6), at(-1, recovers=True)], True),  # no rank advances until that one has recovered
        ([at(7, owes=True), at(-1, recovers=True)], False),
        ([at(7), LOST], True),
        ([at(-1, recovers=True)] * 2, True),
        ([], True),
    ],
)
def test_stopped_ranks_may_exit_once_every_reported_step_is_snapshotted(ranks: list[Standing], may_end: bool) -> None:
    assert settled(ranks) is may_end


def test_with_remote_ranks_a_local_rank_must_be_parked() -> None:
    assert not settled([at(7), at(7)], others=True)
    assert settled([at(7), Standing(7, owes=False, recovers=False, parked=True)], others=True)
    assert settled([at(7), LOST], others=True)
    assert settled([], others=True)


def test_a_ranks_progress_is_read_from_its_lease_page() -> None:
    page = LeasePage(memoryview(bytearray(PAGE_BYTES)))
    assert Standing.of(page) == at(-1, recovers=True), "it has just been started"
    page.renew(1, Phase.FORWARD)
    page.set(Word.STEP, 4 + 1)
    page.set(Word.OWED, 1)
    assert Standing.of(page) == at(4, owes=True)


# ---- what is left of a killed agent --------------------------------------------------------------------------


def start(command: str) -> subprocess.Popen[bytes]:
    """A rank as torchrun starts it: any program, in a session of its own."""
    started = subprocess.Popen(["sh", "-c", command], stdout=subprocess.PIPE, start_new_session=True)
    assert started.stdout is not None
    started.stdout.readline()
    return started


def test_the_ranks_of_a_killed_agent_are_killed_with_their_descendants() -> None:
    ranks = [start("echo up; sleep 100"), start("sleep 100 & setsid -w sleep 100 & echo up; wait")]
    stranger = start("echo up; sleep 100")
    ended = start("echo up")
    ended.wait(60)
    reading, writing = os.pipe()
    os.write(writing, b"".join(b"%d\n" % rank.pid for rank in (*ranks, ended)))
    os.close(writing)
    try:
        with os.fdopen(reading, "rb") as pipe:
            watch_ranks(pipe, "", b"")
        assert [rank.wait(60) for rank in ranks] == [-signal.SIGKILL] * 2
        assert stranger.poll() is None
    finally:
        stranger.kill()
        stranger.wait()


def test_a_program_that_was_about_to_start_when_its_agent_was_killed_is_killed_too(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """This holds however long the exec takes."""
    monkeypatch.setattr(manager, "_EXEC_S", 60.0)
    # Processes of other tests may look as if they were about to exec too, and would be waited for.
    monkeypatch.setattr(manager, "_session", lambda other: os.getsid(other) if other == pid else -1)
    ended: dict[bytes, int] = {}
    rank = start("echo up")
    rank.communicate()
    started = b"0\n%d\n" % rank.pid
    for announced in (b"", b"0\n", started):
        reading, writing = os.pipe()
        os.write(writing, announced)
        ours, theirs = socket.socketpair()
        if not (pid := os.fork()):
            os.setsid()
            theirs.sendall(b"x")
            os.dup2(theirs.fileno(), 0)
            os.closerange(3, 1000)
            time.sleep(0.1)  # the agent is gone, and this process has not called exec yet
            os.execve("/bin/cat", ["cat"], {"HOLDFAST_SMP": "job-of-this-test"})
        os.close(writing)
        theirs.close()
        with ours, os.fdopen(reading, "rb") as pipe:  # the program runs until `ours` is closed
            assert ours.recv(1) == b"x"
            watch_ranks(pipe, "job-of-this-test", agent=Path("/proc/self/environ").read_bytes())
        ended[announced] = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert ended == {b"": 0, b"0\n": -signal.SIGKILL, started: 0}, "processes that ranks detach may live on"


def test_the_parity_service_exits_when_the_script_reaches_its_next_trainer(tmp_path: Path) -> None:
    parity_service = Protection(
        LocalJob("j", "t", tmp_path), "p", manager_socket="s", bind="", on_refused=lambda why: None
    )
    parity_service.command = ("sh", "-c", "exec sleep 100")
    parity_service.child.start()
    try:
        process = ProcessHandle(parity_service.child.pid)
        parity_service.follow(2)
        assert process.exited(60)
        process.close()
    finally:
        parity_service.close()


# ---- signals -------------------------------------------------------------------------------------------------


def test_daemons_do_not_receive_the_signals_that_stop_a_job() -> None:
    with stop_signals_blocked():
        helper = subprocess.Popen(["sleep", "100"], start_new_session=True)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGQUIT, signal.SIGUSR1):
        os.killpg(helper.pid, number)
    with pytest.raises(subprocess.TimeoutExpired):
        helper.wait(0.1)
    os.killpg(helper.pid, signal.SIGKILL)
    assert helper.wait(60) == -signal.SIGKILL
    assert signal.pthread_sigmask(signal.SIG_BLOCK, ()) == set(), "this process still receives them"


RANK = """
import importlib.util, mmap, os, signal, sys, time
spec = importlib.util.spec_from_file_location("stopping", sys.argv[1])
stopping = importlib.util.module_from_spec(spec)
spec.loader.exec_module(stopping)
from holdfast.proto.lease import PAGE_BYTES, LeasePage, Word
stopping.ALONE_S = 0 if sys.argv[2] == "held" else 0.05  # 0: as if the rank had been stalled past the deadline
page = LeasePage(memoryview(mmap.mmap(-1, PAGE_BYTES)))
one = stopping.Stopping(page)
if sys.argv[2] == "own":
    signal.signal(signal.SIGTERM, lambda number, frame: os._exit(7))
page.set(Word.STOP_REQUEST, int(sys.argv[2] == "held"))
one.outlive(["SIGTERM"])
if sys.argv[2] == "fork" and os.fork():
    os._exit(os.waitstatus_to_exitcode(os.wait()[1]) + 100)
print(one.own_end(), os.getpid(), flush=True)
while True:
    time.sleep(0.01)  # pause() would miss a signal that arrives just before it
"""


@pytest.mark.parametrize(
    ("kind", "code"),
    [
        ("alone", -signal.SIGTERM),  # only this rank was signalled, so it exits a moment later
        ("own", 7),  # the script's own handler
        ("fork", 100 - signal.SIGTERM),  # a process that the script forked exits at once
        ("held", None),  # the entire job was signalled, so the agent will terminate it
    ],
)
def test_a_signalled_rank_waits_for_the_agent_if_the_agent_was_signalled_too(kind: str, code: int | None) -> None:
    command = [sys.executable, "-c", RANK, str(ROOT / "runtime/base/rank/shutdown.py"), kind]
    rank = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
    assert rank.stdout is not None
    own_end, pid = rank.stdout.readline().split()
    assert own_end == str((kind == "own") << (signal.SIGTERM - 1))
    os.kill(int(pid), signal.SIGTERM)
    if code is None:
        with pytest.raises(subprocess.TimeoutExpired):
            rank.wait(0.5)
        rank.kill()
        rank.wait()
    else:
        assert rank.wait(60) == code
    rank.stdout.close()
