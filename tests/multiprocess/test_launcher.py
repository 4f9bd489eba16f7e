"""Black-box tests of `holdfast run` with real processes and signals. The ranks only talk to the agent."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import uuid
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from holdfast.launcher.agent.rendezvous.bootstrap import is_ours
from holdfast.launcher.cli import run
from holdfast.launcher.processes import read_stat
from holdfast.proto.net.channel import VIA

from support import warm
from support.jobs import DEADLINE_S
from support.waiting import wait_for

HELPERS = Path(__file__).parents[1] / "support"
SCRIPTS = HELPERS / "scripts"
MANAGED = str(SCRIPTS / "managed.py")
PLAIN = str(SCRIPTS / "plain.py")
HELD = (MANAGED, "10", "0.1", "wait=*:*:1")
"""A job that does not get past its first step before Job.release()."""
ENDLESS = (MANAGED, "10000", "0.1")


def wait_until(true: Callable[[], Any], what: str, deadline_s: float = DEADLINE_S) -> Any:
    """Poll until `true()` returns a true value, and return that value."""
    return wait_for(true, deadline_s, what)


class Job:
    """One `holdfast run` in its own folder, and all of its descendants."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.mark = uuid.uuid4().hex
        self.temporary = folder / "tmp"
        self.temporary.mkdir()
        self.env = {
            **os.environ,
            "TMPDIR": str(self.temporary),
            "XDG_RUNTIME_DIR": str(self.temporary),
            "OMP_NUM_THREADS": "1",
            "HOLDFAST_TEST_MARK": self.mark,
        }
        self.env.pop("PYTHONSAFEPATH", None)  # the scripts import their neighbours
        self.proc: subprocess.Popen[bytes] | None = None

    def start(self, *arguments: str, command: str = "holdfast.launcher.cli.run") -> Job:
        with (self.folder / "out").open("ab") as out, (self.folder / "err").open("ab") as err:
            self.proc = warm.Popen(
                [sys.executable, "-m", command, *arguments],
                cwd=self.folder,
                env=self.env,
                stdout=out,
                stderr=err,
                start_new_session=True,
            )
        return self

    def wait(self) -> int:
        assert self.proc is not None
        return self.proc.wait(DEADLINE_S)

    def release(self) -> None:
        (self.folder / "go").touch()

    def run(self, *arguments: str) -> int:
        return self.start(*arguments).wait()

    @property
    def out(self) -> str:
        return (self.folder / "out").read_text()

    @property
    def err(self) -> str:
        return (self.folder / "err").read_text()

    def ups(self) -> dict[tuple[int, int], int]:
        """Map (rank, incarnation) to the pid of every rank that started."""
        found = re.findall(r"up rank=(\d+) incarnation=(\d+) pid=(\d+)", self.out)
        return {(int(rank), int(incarnation)): int(pid) for rank, incarnation, pid in found}

    def await_ups(self, *wanted: tuple[int, int]) -> dict[tuple[int, int], int]:
        def up() -> dict[tuple[int, int], int] | None:
            assert self.proc is not None
            found = self.ups() if set(wanted) <= self.ups().keys() else None
            assert found or self.proc.poll() is None, f"ended before {wanted} came up: {self.err}"
            return found

        found: dict[tuple[int, int], int] = wait_until(up, f"{wanted} up")
        return found

    def processes(self) -> dict[int, str]:
        """Map the pid of each live process of this job to its command line."""
        found = {}
        for path in Path("/proc").glob("[0-9]*"):
            try:
                # A fork of a warm process shows that process's environment, but every process of a job works or logs in
                # its folder.
                here = any((path / link).readlink().is_relative_to(self.folder) for link in ("cwd", "fd/2"))
                if here or self.mark.encode() in (path / "environ").read_bytes():
                    found[int(path.name)] = (path / "cmdline").read_bytes().replace(b"\0", b" ").decode()
            except OSError:
                continue
        return found

    def events(self) -> list[dict[str, Any]]:
        found = [path.read_text() for path in self.folder.glob("**/events.jsonl")]
        assert len(found) < 2
        return [json.loads(line) for line in "".join(found).splitlines()]

    def leftovers(self) -> list[str]:
        """The remaining temporary files, except torch's cache and the registry's own empty folder."""
        found = [str(path.relative_to(self.temporary)) for path in self.temporary.rglob("*")]
        return [name for name in found if name != f"holdfast-{os.getuid()}" and "torchinductor_" not in name]

    def await_the_end(self) -> None:
        """Wait until no process of the job is left."""
        wait_for(lambda: not self.processes(), DEADLINE_S, lambda: f"still there: {self.processes()}")

    def assert_nothing_is_left(self) -> None:
        self.await_the_end()
        assert self.leftovers() == []


@pytest.fixture
def job(tmp_path: Path) -> Iterator[Job]:
    job = Job(tmp_path)
    yield job
    for pid in job.processes():
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)
    if job.proc is not None:
        job.proc.wait(10.0)


@pytest.mark.smoke
def test_a_plain_torchrun_script_finds_torchruns_environment(job: Job) -> None:
    assert job.run("--nproc-per-node", "2", PLAIN, "one", "--two") == 0, job.err
    ranks = [json.loads(line) for line in job.out.splitlines()]
    assert sorted(rank["RANK"] for rank in ranks) == ["0", "1"]
    for rank in ranks:
        assert (rank["WORLD_SIZE"], rank["LOCAL_WORLD_SIZE"], rank["GROUP_RANK"]) == ("2", "2", "0")
        assert rank["LOCAL_RANK"] == rank["RANK"] == rank["ROLE_RANK"]
        assert rank["TORCHELASTIC_RESTART_COUNT"] == rank["TORCHELASTIC_MAX_RESTARTS"] == "0"
        assert rank["argv"][1:] == ["one", "--two"]
        assert rank["MASTER_ADDR"]
        assert int(rank["MASTER_PORT"]) > 0
    job.assert_nothing_is_left()


def test_a_rank_that_fails_without_ever_saying_hello_fails_the_job_as_in_torchrun(job: Job) -> None:
    assert job.run("--nproc-per-node", "2", PLAIN, "--fail") == 1
    assert "exitcode  : 7" in job.err
    assert "Traceback" not in job.err
    assert len(job.out.splitlines()) == 2, "no rank was replaced"
    job.assert_nothing_is_left()


def test_all_ranks_of_a_plain_script_restart_as_often_as_max_restarts_allows(job: Job) -> None:
    assert job.run("--nproc-per-node", "2", "--max-restarts", "1", PLAIN, "--fail") == 1
    ranks = [json.loads(line) for line in job.out.splitlines()]
    assert sorted(rank["TORCHELASTIC_RESTART_COUNT"] for rank in ranks) == ["0", "0", "1", "1"]


def test_a_killed_rank_is_replaced_alone_by_a_standby_and_its_log_continues(job: Job) -> None:
    job.start("--nproc-per-node", "3", "--tee", "3", "--log-dir", "logs", *HELD)
    before = job.await_ups((0, 0), (1, 0), (2, 0))
    wait_until(lambda: standbys(job), "a standby")
    os.kill(before[1, 0], signal.SIGKILL)
    after = job.await_ups((1, 1))
    job.release()
    assert job.wait() == 0, job.err
    assert {key for key in after if key not in before} == {(1, 1)}, "only the killed rank came up again"
    events = [event for event in job.events() if event["event"] in ("rank_lost", "rank_started")]
    lost = next(event for event in events if event["event"] == "rank_lost")
    assert (lost["rank"], lost["incarnation"], lost["reason"], lost["phase"]) == (1, 0, "SIGKILL", "forward")
    started = [event for event in events if event["event"] == "rank_started" and event["incarnation"] == 1]
    assert [(event["rank"], event["source"]) for event in started] == [(1, "standby")]
    (log,) = job.folder.glob("logs/*/attempt_0/1/stdout.log")
    assert re.findall(r"(up|done) rank=1 incarnation=(\d)", log.read_text()) == [
        ("up", "0"),
        ("up", "1"),
        ("done", "1"),
    ]
    assert "[default1]:done rank=1 incarnation=1" in job.out, "the tee follows the replacement"
    job.assert_nothing_is_left()


def standbys(job: Job) -> list[int]:
    """The fork server's processes that are waiting for a rank."""
    return [
        pid for pid, command in job.processes().items() if command.startswith("holdfast standby") and is_asleep(pid)
    ]


def is_asleep(pid: int) -> bool:
    stat = read_stat(pid)
    return stat is not None and stat.state == "S"


def test_without_standbys_a_fresh_process_takes_the_slot(job: Job) -> None:
    assert job.run("--nproc-per-node", "2", "--standbys", "0", MANAGED, "30", "0.1", "kill=1:0:3") == 0, job.err
    started = [event for event in job.events() if event["event"] == "rank_started" and event["incarnation"] == 1]
    assert [(event["rank"], event["source"]) for event in started] == [(1, "fresh")]
    assert job.ups()[1, 1] != job.ups()[1, 0]


def test_stopped_and_hung_ranks_are_killed_and_replaced_but_not_slow_ones(job: Job) -> None:
    arguments = (
        "--nproc-per-node",
        "2",
        "--lease-min",
        "0.5",
        MANAGED,
        "30",
        "0.1",
        "stop=0:0:3",
        "hang=1:0:5",
        "slow=0:1:9",
        "slow=1:1:9",
    )
    assert job.run(*arguments) == 0, job.err
    stopped, hung = sorted((e for e in job.events() if e["event"] == "rank_lost"), key=lambda event: event["rank"])
    assert re.fullmatch(r"stopped for 0\.[5-9] s", stopped["reason"])
    assert re.fullmatch(r"hung in forward for 0\.[5-9] s", hung["reason"])
    assert f"{hung['reason']}: {hung['proof']} (raise --lease-min to wait longer)" in job.err, "with a proof"


@pytest.mark.long
def test_two_ranks_killed_at_once_are_both_replaced_with_one_standby(job: Job) -> None:
    job.start("--nproc-per-node", "3", *HELD)
    ups = job.await_ups((0, 0), (1, 0), (2, 0))
    wait_until(lambda: standbys(job), "a standby")
    os.kill(ups[1, 0], signal.SIGKILL)
    os.kill(ups[2, 0], signal.SIGKILL)
    job.await_ups((1, 1), (2, 1))
    job.release()
    assert job.wait() == 0, job.err
    started = [event for event in job.events() if event["event"] == "rank_started" and event["incarnation"] == 1]
    assert [event["source"] for event in started] == ["standby", "standby"]


def test_a_rank_that_dies_three_times_at_the_same_step_fails_the_job(job: Job) -> None:
    assert job.run("--nproc-per-node", "1", MANAGED, "10", "0.05", "exit=0:*:3") == 1
    assert "rank 0 died 3 times after step 2 with no step committed in between (exit 3, exit 3, exit 3)" in job.err
    assert sorted(job.ups()) == [(0, 0), (0, 1), (0, 2)]
    assert "exitcode  : 3" in job.err
    job.assert_nothing_is_left()


def test_max_restarts_bounds_the_replacements(job: Job) -> None:
    assert (
        job.run("--nproc-per-node", "1", "--max-restarts", "1", MANAGED, "9", "0.05", "exit=0:0:3", "exit=0:1:5") == 1
    )
    assert sorted(job.ups()) == [(0, 0), (0, 1)]
    assert "all 1 replacements are used up" in job.err


def test_a_config_error_of_the_ranks_is_reported_once_with_exit_code_2(job: Job) -> None:
    assert job.run("--nproc-per-node", "2", MANAGED, "30", "0.1", "config=0:0:2", "config=1:0:2") == 2
    lines = [line for line in job.err.splitlines() if line.startswith("holdfast: error:")]
    assert lines == ["holdfast: error: microbatches must be divisible [by=4]"]
    assert "Traceback" not in job.err
    assert {incarnation for _, incarnation in job.ups()} == {0}, "nobody was replaced"
    job.assert_nothing_is_left()


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGINT, marks=pytest.mark.long)])
def test_a_signal_to_the_agent_ends_everything(job: Job, number: signal.Signals) -> None:
    job.start("--nproc-per-node", "2", *ENDLESS)
    job.await_ups((0, 0), (1, 0))
    wait_until(lambda: standbys(job), "a standby")
    assert job.proc is not None
    job.proc.send_signal(number)
    assert job.wait() == 1
    assert job.err.strip().splitlines()[-1] == f"holdfast: error: stopped by {number.name}"
    job.assert_nothing_is_left()


def test_a_signal_in_the_middle_of_the_start_leaves_nothing(job: Job) -> None:
    job.start("--nproc-per-node", "2", *ENDLESS)
    wait_until(lambda: len(job.processes()) > 1, "the first child")
    assert job.proc is not None
    job.proc.send_signal(signal.SIGTERM)
    job.wait()
    job.await_the_end()


@pytest.mark.parametrize("place", ["finalizer", "except"])
def test_a_signal_whose_exception_is_discarded_still_ends_the_job(job: Job, place: str) -> None:
    job.env |= {warm.MODULES: "support.lost_stop", "LOST_STOP": place}
    assert job.run("--nproc-per-node", "2", *HELD) != 0
    assert job.err.strip().endswith("stopped by SIGTERM")
    job.await_the_end()


def test_a_signal_while_the_first_run_ends_prevents_the_handover_to_the_programs_launcher(job: Job) -> None:
    job.env |= {warm.MODULES: "support.lost_stop", "LOST_STOP": "ending"}
    (job.folder / "parent.py").write_text(
        "import subprocess, sys\n"
        f"subprocess.run([sys.executable, '-m', 'torch.distributed.run', '--standalone', {PLAIN!r}])\n"
    )
    assert job.run("--protect", "parent.py") == 75, job.err
    assert job.err.strip().endswith("stopped by a signal")
    job.await_the_end()


def test_sigkill_of_the_agent_leaves_no_process(job: Job) -> None:
    job.start("--nproc-per-node", "2", *ENDLESS)
    job.await_ups((0, 0), (1, 0))
    wait_until(lambda: standbys(job), "a standby")
    assert len(job.processes()) >= 6, "agent, coordinator, zygote, standby, two ranks"
    assert job.proc is not None
    job.proc.kill()
    job.await_the_end()


def test_sigkill_of_the_agent_also_kills_programs_that_do_not_use_holdfast(job: Job) -> None:
    """torchrun's own agents leave such ranks running."""
    job.start("--nproc-per-node", "2", "--no-python", "sh", "-c", "echo up; kill -STOP $$")
    wait_until(lambda: job.out, "the first of them runs: the agent may not have heard of it yet")
    assert job.proc is not None
    job.proc.kill()
    job.await_the_end()


def test_a_killed_coordinator_is_restarted_and_the_ranks_learn_its_address(job: Job) -> None:
    job.start("--nproc-per-node", "2", MANAGED, "30", "0.1", "hear=0:0:19", "hear=1:0:19", "kill=1:0:20")
    job.await_ups((0, 0), (1, 0))
    coordinator = next(pid for pid, command in job.processes().items() if "launcher.coordinator" in command)
    os.kill(coordinator, signal.SIGKILL)
    assert job.wait() == 0, job.err
    events = job.events()
    addresses = [event["address"] for event in events if event["event"].startswith("coordinator_")]
    assert len(addresses) == 2
    assert f"done rank=0 incarnation=0 coordinator={addresses[-1]} told=1" in job.out
    lost = [event for event in events if event["event"] == "rank_lost"]
    assert [(event["rank"], event["reason"]) for event in lost] == [(1, "SIGKILL")], "the new one hears of deaths"
    job.assert_nothing_is_left()


def test_a_killed_fork_server_is_replaced_and_costs_only_the_warm_start(job: Job) -> None:
    job.start("--nproc-per-node", "1", *HELD)
    job.await_ups((0, 0))
    fork_server = next(pid for pid, command in job.processes().items() if command.startswith("holdfast zygote"))
    os.kill(fork_server, signal.SIGKILL)
    os.kill(job.ups()[0, 0], signal.SIGKILL)
    job.await_ups((0, 1))
    job.release()
    assert job.wait() == 0, job.err
    job.assert_nothing_is_left()


def test_a_forged_hello_is_refused(job: Job) -> None:
    job.start("--nproc-per-node", "1", "--job-id", f"forge-{job.mark[:8]}", *HELD)
    job.await_ups((0, 0))
    with socket.socket(socket.AF_UNIX) as stranger:
        stranger.connect(f"\0forge-{job.mark[:8]}-agent-{socket.gethostname()}")
        stranger.sendall(b'{"hello": {"rank": 0, "incarnation": 7, "pid": 1}}\n')
        assert stranger.recv(100) == b""
    with socket.socket(socket.AF_UNIX) as stranger:
        stranger.connect(f"\0forge-{job.mark[:8]}-agent-{socket.gethostname()}")
        stranger.sendall(b"no json\n")
        assert stranger.recv(100) == b""
    job.release()
    assert job.wait() == 0, job.err


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--log-dirr", "x", PLAIN], "unknown option --log-dirr; did you mean --log-dir?"),
        (["absent.py"], "no such script: absent.py"),
        ([], "no script given"),
        (["-m", "absent.module"], "no module named absent.module"),
        (["--faults", "rank=1,at=nowhere", PLAIN], "--faults: fault 'rank=1,at=nowhere': unknown point 'nowhere'"),
        (["--nproc-per-node", "0", PLAIN], "--nproc-per-node must be at least 1, got 0"),
        (["--nproc-per-node", "2", "--min-ranks", "3", PLAIN], "--min-ranks 3 is more than the job's 2 ranks"),
        (["--nproc-per-node", "many", PLAIN], "--nproc-per-node: Unsupported nproc_per_node value: many"),
        (["--nnodes", "2:1", PLAIN], "--nnodes must be at least 1, with MIN not above MAX, got '2:1'"),
        (["--tee", "7", PLAIN], "--tee must be 0..3 or RANK:0..3,..., got '7'"),
        (["--lease-min", "0", PLAIN], "--lease-min must be above 0 seconds, got 0.0"),
        (["--max-restarts", "-1", PLAIN], "--max-restarts must be 0 or more, got -1"),
        (["--coordinator-bind", "127.0.0.1:99999", PLAIN], "--coordinator-bind must be HOST:PORT"),
        (["--job-id", "a/b", PLAIN], "--job-id must be at most 40 letters"),
    ],
)
def test_bad_arguments_give_one_line_and_exit_code_2(
    arguments: list[str],
    message: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    assert run.main(arguments) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"holdfast: error: {message}")
    assert not (tmp_path / "holdfast-runs").exists(), "nothing was begun"


def test_unknown_options_end_the_real_command_with_2(job: Job) -> None:
    assert job.start("run", "--standbies", "2", PLAIN, command="holdfast.launcher.cli").wait() == 2
    assert (
        job.err == "holdfast: error: unknown option --standbies; did you mean --standbys? (see holdfast run --help)\n"
    )
    assert job.out == ""


def test_a_port_in_use_is_one_line_and_exit_code_2(job: Job) -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        assert job.run("--coordinator-bind", f"127.0.0.1:{taken.getsockname()[1]}", PLAIN) == 2
    assert job.err.strip().splitlines() == [
        f"holdfast: error: cannot listen on 127.0.0.1:{taken_port(job)}: the port is in use"
    ]
    assert job.out == "", "no rank was started"
    job.assert_nothing_is_left()


def taken_port(job: Job) -> str:
    match = re.search(r"127\.0\.0\.1:(\d+)", job.err)
    assert match is not None
    return match[1]


def test_a_script_in_a_fork_sees_what_a_fresh_process_sees(job: Job) -> None:
    """Checked at the first start and in a replacement. The unit tests of the fork server cover modules."""
    options = ["--nproc-per-node", "1", "--job-id", "same", "--log-dir", "logs"]
    for standbys, source in (("0", "fresh"), ("1", "standby")):
        assert job.run(*options, "--standbys", standbys, str(SCRIPTS / "identity.py"), "argument") == 0, job.err
        started = [event["source"] for event in job.events() if event["event"] == "rank_started"]
        assert started == [source, source]
    seen = [json.loads(line) for line in job.out.splitlines()]
    assert [one.pop("incarnation") for one in seen] == [0, 1, 0, 1]
    assert [bool(one["environment"].pop("HOLDFAST_TRAINING_SINCE", "")) for one in seen] == [False, True] * 2
    for name in ("TORCH_GLOO_LAZY_INIT", "HOLDFAST_REPLACES_ONE", "HOLDFAST_SETUP_WAS_COMPLETED"):
        assert [one["environment"].pop(name, None) for one in seen] == [None, "1"] * 2
    for one in seen:
        # These values differ between runs, so only their presence is compared.
        one["environment"] |= dict.fromkeys(one["environment"].keys() & PER_RUN)
    assert seen[1:] == seen[:1] * 3


PER_RUN = {
    "HOLDFAST_PRELOADED",
    "HOLDFAST_SEED",
    "HOLDFAST_COORDINATOR",
    "HOLDFAST_TOKEN",
    "HOLDFAST_SMP",
    "HOLDFAST_SAVER",
    "HOLDFAST_SETUP_RECORDS",
    "HOLDFAST_AGENT",
    "MASTER_PORT",
    "TORCHELASTIC_ERROR_FILE",
    "TORCHELASTIC_RUN_ID",
}


def test_process_titles_show_what_ranks_run(job: Job) -> None:
    job.start("--nproc-per-node", "2", *ENDLESS)
    job.await_ups((0, 0), (1, 0))
    titles = [command for command in job.processes().values() if command.startswith("holdfast rank ")]
    assert job.proc is not None
    job.proc.terminate()
    assert sorted(title.split()[:4] for title in titles) == [
        ["holdfast", "rank", f"{rank}:", str(MANAGED)] for rank in (0, 1)
    ]
    job.assert_nothing_is_left()


@pytest.fixture
def endpoint() -> Iterator[str]:
    """A loopback port that is bound and not listening: a store can share it, and no other test is given it."""
    ipv6 = is_ours("[::1]")
    with socket.socket(socket.AF_INET6 if ipv6 else socket.AF_INET) as reserved:
        reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        reserved.bind(("::1" if ipv6 else "127.0.0.1", 0))
        yield f"{'[::1]' if ipv6 else '127.0.0.1'}:{reserved.getsockname()[1]}"


def test_a_rank_of_a_second_host_is_replaced_by_its_own_agent(job: Job, endpoint: str) -> None:
    """Uses IPv6 if the machine has it. The multi-host tests in test_host_losses.py use IPv4."""
    arguments = ["--nnodes", "2", "--nproc-per-node", "1", "--rdzv-backend", "c10d", "--rdzv-id", job.mark]
    arguments += ["--rdzv-endpoint", endpoint, "--events", "none", MANAGED, "30", "0.1", "kill=1:0:10"]
    first = job.start(*arguments).proc
    assert first is not None
    assert job.start(*arguments).wait() == 0, job.err
    assert first.wait(DEADLINE_S) == 0, job.err
    assert sorted(job.ups()) == [(0, 0), (1, 0), (1, 1)]
    addresses = {one.rpartition(VIA)[2] for one in re.findall(r"coordinator=(\S+)", job.out)}
    assert len(addresses) == 1, "one coordinator for both"
    job.assert_nothing_is_left()


def test_the_children_of_a_rank_are_killed_when_it_exits(job: Job) -> None:
    job.start("--nproc-per-node", "1", "--standbys", "0", *ENDLESS, "orphan=0:0:3")
    job.await_ups((0, 1))
    wait_until(lambda: not any("sleep 1000" in command for command in job.processes().values()), "no orphan")
    assert job.proc is not None
    assert job.proc.poll() is None, "not only at the end of the job"
    job.proc.terminate()
    job.wait()


def test_status_answers_for_a_running_job(job: Job) -> None:
    job.start("--nproc-per-node", "1", "--job-id", "here", *ENDLESS)
    job.await_ups((0, 0))
    folder = job.temporary / f"holdfast-{os.getuid()}"
    assert (folder.stat().st_mode & 0o777, (folder / "here.json").stat().st_mode & 0o777) == (0o700, 0o600)
    stale = {**json.loads((folder / "here.json").read_text()), "job": "gone", "agent_start": 1}
    (folder / "gone.json").write_text(json.dumps(stale))
    asked = subprocess.run(
        [sys.executable, "-m", "holdfast.launcher.cli", "status", "--json"],
        env=job.env,
        cwd=job.folder,
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
    )
    assert asked.returncode == 0, asked.stderr
    assert json.loads(asked.stdout)["world_size"] == 1
    assert not (folder / "gone.json").exists(), "an entry without its agent is taken away"
    assert job.proc is not None
    job.proc.terminate()
    job.wait()
