"""A job outlasts unfit replacements, and the loss of a host while another one hands over its ranks."""

import shutil
import signal
import sys
from pathlib import Path

import psutil
import pytest

from long.host_losses import count, is_protected, options_of
from support.hosts import HostJob, Hosts, start_job
from support.jobs import DEADLINE_S
from support.site_certificates import Authority
from support.steered import SCRIPT, digests, end_soon, reached, unbroken
from support.variants import long_except
from support.waiting import wait_for

pytestmark = [
    pytest.mark.skipif(Hosts.available() is not None, reason=f"no namespaces: {Hosts.available()}"),
    pytest.mark.slow("hosts start one after the other"),
]

FLAWS = {
    "unmounted": (1, "No such file or directory: 'mount/data'"),
    "threads": (2, "threads 2"),
    "library": (2, "it has psutil 0.1, and the job has"),
    "code": (2, "it has another version of the script"),
    "release": (2, "it has Holdfast 0.0.1, and the job has"),
    "certificate": (2, "rejects the certificate"),
}
"""The exit code and the reason of a host with each flaw."""
FROM_HERE = "import sys; sys.path.insert(0, '.'); from holdfast.launcher.cli import main; sys.exit(main())"


def begin(hosts: Hosts, folder: Path, api: str, *options: str) -> HostJob:
    """Each host has its own copy of the script."""
    tls = Authority(folder / "site").issue("job") | {"HOLDFAST_TLS_NAME": "job"}
    job = start_job(hosts, Path("train.py"), [api, str(folder)], options=options, env=tls, on=(), out=False)
    for index in range(len(hosts)):
        (job.folder / f"host{index}").mkdir()
        shutil.copy(SCRIPT, job.folder / f"host{index}" / "train.py")
        job.start(index)
    wait_for(lambda: is_protected(job) and (folder / "reached-0-5").exists(), DEADLINE_S, job.tails)
    return job


def run_unfit(job: HostJob, flaw: str, folder: Path) -> tuple[int, str]:
    """Run the job's command on host 1 with a flaw. Returns its exit code and its last line."""
    folder.mkdir()
    (folder / flaw).touch()
    (folder / "train.py").write_text(SCRIPT.read_text() + ("# edited\n" if flaw == "code" else ""))
    command = job._command(1)
    if flaw == "release":
        (folder / "holdfast-0.0.1.dist-info").mkdir()
        (folder / "holdfast-0.0.1.dist-info" / "METADATA").write_text("Name: holdfast\nVersion: 0.0.1\n")
        command = [sys.executable, "-c", FROM_HERE, *command[3:]]
    foreign = Authority(folder / "site").issue("job") if flaw == "certificate" else {}
    process = job.hosts[1].popen(command, env=job._env | foreign, cwd=folder)
    wait_for(lambda: process.poll() is not None, DEADLINE_S, lambda: process.tail() + job.tails())
    return process.returncode, process.err.read_text().splitlines()[-1]


@pytest.mark.long
@pytest.mark.parametrize("api", ["trainer", "ddp"])
def test_unfit_replacements_leave_with_their_reasons_and_the_job_takes_the_next(tmp_path: Path, api: str) -> None:
    flaws = [*FLAWS, "unmounted"]
    with Hosts(2) as hosts:
        job = begin(hosts, tmp_path, api, *options_of("1+1", "wait", 15.0, 10.0))
        hosts[1].kill()
        for number, flaw in enumerate(flaws):
            code, line = run_unfit(job, flaw, tmp_path / f"unfit{number}")
            assert (code, FLAWS[flaw][1] in line) == (FLAWS[flaw][0], True), f"{line}\n{job.tails()}"
        job.restart(1)
        (tmp_path / "hurry").touch()
        ended = job.wait(DEADLINE_S)
        assert count(job, "host_turned_away") == sum(flaw != "certificate" for flaw in flaws)
    assert ended.code == 0, ended.err
    assert digests(tmp_path, 2) == unbroken(api, 2)


@pytest.mark.long
@pytest.mark.parametrize("api", ["trainer", "ddp"])
def test_a_setup_that_fails_on_the_established_hosts_too_ends_the_job(tmp_path: Path, api: str) -> None:
    with Hosts(2) as hosts:
        job = begin(hosts, tmp_path, api, *options_of("1+1", "spread", 15.0, 10.0))
        spare = hosts[0].popen(job._command(1), env=job._env, cwd=job.folder / "host0")
        hosts[0].wait_for("ready to take ranks", DEADLINE_S)
        (job.folder / "host0" / "unmounted").touch()
        hosts[1].kill()
        ended = job.wait(DEADLINE_S, only={0})
        assert (ended.code, spare.wait(DEADLINE_S)) == (1, 1), ended.err
    assert "FileNotFoundError" in ended.errs[0]


@pytest.mark.parametrize("api", long_except(["trainer", "fsdp"], "fsdp"))
def test_a_host_may_die_after_a_handover_and_before_the_new_parity(tmp_path: Path, api: str) -> None:
    with Hosts(3) as hosts:
        options = [*options_of("2+1", "spread", 15.0, 10.0), "--min-ranks", "1", "--checkpoint-grace", "200"]
        job = begin(hosts, tmp_path, api, *options)
        (parity,) = [one for one in map(psutil.Process, hosts[1].pids()) if "ckpt.parity" in " ".join(one.cmdline())]
        job.processes[2].send_signal(signal.SIGTERM)

        def formed(size: int) -> list[int]:
            return [e["resume_step"] for e in job.events() if e["event"] == "formed" and len(e["members"]) == size]

        step = wait_for(lambda: formed(2), DEADLINE_S, job.tails)[0]
        for path in tmp_path.glob("reached-*"):
            path.unlink()
        wait_for(lambda: any(tmp_path.glob("reached-0-*")), DEADLINE_S, job.tails)
        parity.suspend()
        wait_for((tmp_path / f"reached-0-{step + 5}").exists, DEADLINE_S, job.tails)
        hosts[1].kill()
        resumed = wait_for(lambda: formed(1), DEADLINE_S, job.tails, process=job.processes[0])[0]
        assert job.wait(DEADLINE_S, only={2}).code == 75, job.tails()
        end_soon(tmp_path)
        ended = job.wait(DEADLINE_S, only={0})
    assert (ended.code, resumed > 0) == (0, True), ended.err
    assert api == "fsdp" or digests(tmp_path, 1) == unbroken(api, 1, last=reached(tmp_path))
