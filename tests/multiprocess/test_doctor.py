"""`holdfast doctor` with real jobs, and on several hosts."""

import pytest

from holdfast.launcher.doctor import jobs

from support import doctor as doctor_support
from support.doctor import failures, on_hosts
from support.loopback import LoopbackJob

doctor = doctor_support.doctor
pytestmark = pytest.mark.slow("runs several jobs")


def rendezvous(kind, job, host):
    options = {
        "file": [f"--rdzv-file={job.folder / 'rendezvous'}"],
        "c10d": ["--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{job.port}"],
        "static": ["--master-addr=127.0.0.1", f"--master-port={job.port}", f"--node-rank={host}"],
    }
    return ["--nnodes=2", *options[kind]]


def test_both_apis_recover_on_a_sound_host(doctor):
    checks = doctor()
    assert not failures(checks)
    for api in ("Trainer", "protect()"):
        assert checks[api]["detail"].startswith("2 of 2 survived: killed, hung; bit-identical")


@pytest.mark.long
def test_a_job_whose_bits_differ_and_one_that_does_not_recover_are_named(doctor, tmp_path, monkeypatch):
    text = jobs.SCRIPT.read_text().replace("AdamW(parameters)", "AdamW(parameters, lr=1 / os.getppid())")
    broken = "assert os.environ['HOLDFAST_INCARNATION'] == '0', 'no device for ' + os.environ['HOLDFAST_TOKEN']"
    (tmp_path / "job.py").write_text(text.replace("run = holdfast.protect", f"{broken}; run = holdfast.protect"))
    monkeypatch.setattr(jobs, "SCRIPT", tmp_path / "job.py")
    found = failures(doctor())
    assert "the final state differs" in found["Trainer"]
    assert "the job did not recover" in found["protect()"]
    assert "no device for ***" in found["protect()"]


@pytest.mark.long
def test_low_rates_and_an_unshared_folder_are_named_and_a_real_jobs_rendezvous_file_is_left_alone(tmp_path):
    (tmp_path / "rendezvous").write_text("kept")
    faults = ["--no-jobs", "--checkpoint-dir=local", "--min-copy-rate=1e5", "--min-network-rate=1e5"]
    with LoopbackJob(tmp_path, 2) as job:
        found = failures(on_hosts(tmp_path, *([*rendezvous("file", job, host), *faults] for host in range(2))))
    assert list(found) == ["copy rate", "network rate", "checkpoints"]
    assert "GB/s to host 1" in found["network rate"]
    assert "does not show the checkpoint that host 1 wrote" in found["checkpoints"]
    assert sorted(path.name for path in tmp_path.iterdir()) == ["host0", "host1", "rendezvous"]
    assert (tmp_path / "rendezvous").read_text() == "kept"


@pytest.mark.long
@pytest.mark.parametrize(("kind", "options"), [("c10d", []), ("static", ["--no-jobs"])])
def test_two_sound_hosts_pass(tmp_path, kind, options):
    options = [*options, f"--checkpoint-dir={tmp_path / 'shared'}"]
    with LoopbackJob(tmp_path, 2) as job:
        checks = on_hosts(tmp_path, *([*rendezvous(kind, job, host), *options] for host in range(2)))
    assert not failures(checks)
    assert (
        checks["protect()"]["status"]
        == checks["collectives"]["status"]
        == ("skip" if "--no-jobs" in options else "pass")
    )
    assert not (tmp_path / "shared").exists()


@pytest.mark.parametrize(
    ("kind", "host"),
    [("file", 0), *(pytest.param(*one, marks=pytest.mark.long) for one in (("c10d", 0), ("static", 0), ("static", 1)))],
)
def test_a_host_that_never_arrives_ends_the_checks(doctor, tmp_path, kind, host):
    with LoopbackJob(tmp_path, 2) as job:
        checks = doctor(*rendezvous(kind, job, host), "--local-addr=127.0.0.1", "--host-wait=1")
    assert list(checks) == ["hosts"]
    assert checks["hosts"]["detail"].startswith("not all hosts arrived (--host-wait): ")
    assert not list(tmp_path.iterdir())
