"""`holdfast doctor` names each fault of a host, and changes nothing in a checkpoint location."""

import queue
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch

from holdfast.ckpt.memory.memfd import Room
from holdfast.launcher.agent.rendezvous.loopback import LOOPBACK, bound_store
from holdfast.launcher.cli import main
from holdfast.launcher.doctor import checks, collectives, machine, storage, verdicts
from holdfast.launcher.doctor.peers import Peers
from holdfast.launcher.doctor.settings import Settings

from support import doctor as doctor_support
from support import object_store, tested_versions
from support.doctor import failures

doctor = doctor_support.doctor
s3 = object_store.s3
SOUND = {"devices": ["CPU"], "has_gpu": False, "gb_per_s": 5.0, "path": "from cpu", "busy": False}


@pytest.fixture(autouse=True)
def survey(monkeypatch):
    """Replaces the process that measures the devices."""
    found = dict(SOUND)
    monkeypatch.setattr(machine, "devices", lambda *_: found)
    monkeypatch.setenv("OMP_NUM_THREADS", "1")
    return found


def hosts(*results):
    return [{"host": f"host {index}", **result} for index, result in enumerate(results)]


def test_each_fault_gets_one_line_with_its_remedy(survey, monkeypatch, tmp_path, capsys):
    monkeypatch.delattr(torch, "_foreach_norm")
    monkeypatch.setattr(checks, "room", lambda: Room(1 << 30, "cgroup memory.max"))
    survey["gb_per_s"] = 0.2
    (tmp_path / "file").write_text("kept")
    assert main(["doctor", "--no-jobs", "--checkpoint-dir", str(tmp_path / "file")]) == 1
    lines = [line for line in capsys.readouterr().out.splitlines() if line.startswith("FAIL")]
    expected = "torch._foreach_norm", "1 GiB is available (cgroup", "0.2 GB/s from cpu, below 1", "Not a directory"
    for line, text in zip(lines, expected, strict=True):
        assert text in line
        assert "Remedy: " in line
    assert (tmp_path / "file").read_text() == "kept"


def test_a_gpu_that_torch_cannot_use_fails_instead_of_passing_on_the_cpu(doctor, survey):
    survey["has_gpu"] = True
    found = doctor()
    assert list(failures(found)) == ["devices"]
    assert found["Trainer"]["status"] == "skip"


@pytest.mark.parametrize(("name", "status"), [("_buffered_inputs", "pass"), ("_renamed", "fail")])
def test_a_newer_library_fails_only_if_it_lacks_a_name(name, status, tmp_path, monkeypatch):
    trainer = f"class {{}}:\n    def step(self): return self._step, self.{name}\n"
    files = {
        "trl/__init__.py": "__version__ = '1.99.0'",
        "trl/trainer/grpo_trainer.py": trainer.format("GRPOTrainer") + "class GRPOConfig: steps_per_generation = 1",
        "trl/trainer/rloo_trainer.py": trainer.format("RLOOTrainer"),
    }
    for path, text in files.items():
        (tmp_path / path).parent.mkdir(exist_ok=True)
        (tmp_path / path).write_text(text)
    monkeypatch.setitem(tested_versions.TESTED, "trl", "1.99.0")
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=":")
    check = verdicts.versions(hosts(machine.versions(tmp_path, 120)))
    assert check.status == status
    assert {"pass": "trl 1.99.0 is newer", "fail": "_buffered_inputs, which trl 1.99.0"}[status] in check.detail


def test_hosts_that_differ_are_named():
    versions = hosts(*({"versions": {"torch": one}, "problems": []} for one in ("2.13", "2.13", "2.12")))
    assert verdicts.versions(versions).detail == "host 2: torch is 2.12, but 2.13 on host 0"
    devices = hosts(*(SOUND | {"devices": [one]} for one in ("H100", "A100")))
    assert verdicts.devices(devices).detail == "host 1: A100 and H100 compute different bits"


@pytest.mark.parametrize(("count", "most_gib"), [(1, 15), (2, 15), (8, 90)])
def test_the_memory_must_hold_two_snapshots_and_their_parity(count, most_gib):
    found = hosts(*[{"available_bytes": 31 << 30, "limit": "host", "ranks": 1}] * count)
    assert [verdicts.memory(found, gib << 30).status for gib in (most_gib, most_gib + 1)] == ["pass", "fail"]


def test_doctor_and_advise_demand_the_minimum_of_the_manuals_70b_example(capsys):
    manual = (Path(__file__).parents[4] / "docs/guides/multi-host.md").read_text()
    minimum_gb, minimum_gib = map(int, re.search(r"\*\*the minimum\*\*.*\*\*(\d+) GB.*\((\d+) GiB", manual).groups())
    for gigabytes, status in ((minimum_gb, "pass"), (minimum_gb - 1, "fail")):
        host = {"available_bytes": gigabytes * 10**9 + 9 * verdicts.PROCESS_BYTES, "limit": "host", "ranks": 8}
        assert verdicts.memory(hosts(*[host] * 8), 14 * 70 * 10**9).status == status
    assert main(["advise", "--hosts=8", "--state=980e9", "--step=10s", "--host-failures=30"]) == 0
    assert re.search(rf"^rs:6\+2 .* {minimum_gib} GiB$", capsys.readouterr().out, re.MULTILINE)


@pytest.mark.parametrize("name", verdicts.RATES)
@pytest.mark.parametrize(("busy", "least", "status"), [(False, 0, "fail"), (True, 0, "skip"), (True, 1, "fail")])
def test_a_busy_host_fails_only_a_minimum_rate_that_the_user_gave(name, busy, least, status):
    assert verdicts.rate(name, hosts(SOUND, SOUND | {"gb_per_s": 0.01, "busy": busy}), least).status == status


def test_a_job_passes_only_if_its_faults_fired_and_every_hosts_bits_are_equal():
    good = {"foreign_contexts": [], "survived": True, "faults": "faults", "identical": True, "state": "state"}
    assert verdicts.recovery("job", hosts(good, good)).status == "pass"
    assert verdicts.recovery("job", hosts(good | {"survived": False}, good)).detail == "host 0: faults"
    assert verdicts.recovery("job", hosts(good, good | {"identical": False})).detail == "host 1: state"
    assert verdicts.recovery("job", hosts({}, {"error": "exit 1"})).detail == "host 1: exit 1"


@pytest.mark.parametrize("below", ["", "new/folder"])
def test_a_folder_is_left_as_it_was(doctor, tmp_path, below):
    (tmp_path / "step-00000000").mkdir()
    (tmp_path / "latest").write_text("kept")
    assert doctor("--no-jobs", "--checkpoint-dir", tmp_path / below)["checkpoints"]["status"] == "pass"
    assert sorted(path.name for path in tmp_path.rglob("*")) == ["latest", "step-00000000"]
    assert (tmp_path / "latest").read_text() == "kept"


@pytest.mark.parametrize("refused", [None, "partNumber=2"])
def test_a_bucket_is_left_as_it_was_and_its_refusal_is_named(doctor, s3, refused):
    (s3.root / "run/latest").write_bytes(b"kept")
    s3.intercept = lambda request: (403, "AccessDenied") if refused and refused in request.query else None
    check = doctor("--no-jobs", "--checkpoint-dir", s3.root / "run")["checkpoints"]
    assert (check["status"], "AccessDenied" in check["detail"]) == (("fail", True) if refused else ("pass", False))
    assert (s3.root.files(), s3.root.uploads()) == ({"run/latest": 4}, [])


def test_both_hosts_name_a_slow_network_and_a_folder_that_they_do_not_share(tmp_path, monkeypatch):
    monkeypatch.setenv("HOLDFAST_TOKEN", "secret")
    monkeypatch.setenv("HOLDFAST_ADDRESS", LOOPBACK)
    monkeypatch.setattr(storage, "SEEN_S", 0.0)
    server = bound_store(LOOPBACK, 0, is_master=True, wait_for_workers=False)
    common = {"ranks": 1, "state_bytes": 0, "copy_gb_per_s": 0, "jobs": False, "timeout_s": 120}

    def examine(index):
        peers = Peers(bound_store(LOOPBACK, server.port), index, 2, wait_s=120)
        settings = Settings(checkpoint_dir=str(tmp_path / str(index)), network_gb_per_s=1e5, **common)
        return {one.name: one.detail for one in checks.examine(peers, settings, tmp_path) if one.status == "fail"}

    machine.versions(tmp_path, 120)  # its imports are not safe in two threads at once
    with ThreadPoolExecutor(2) as threads:
        first, second = threads.map(examine, range(2))
    assert first == second
    assert "GB/s to host 1" in first["network rate"]
    assert "does not show the checkpoint that host 1 wrote" in first["checkpoints"]
    assert not list(tmp_path.iterdir())


def test_a_host_that_is_stopped_ends_the_checks_of_the_others():
    server = bound_store(LOOPBACK, 0, is_master=True, wait_for_workers=False)
    stopped, other = (Peers(bound_store(LOOPBACK, server.port), index, 3) for index in (1, 2))
    reasons = queue.SimpleQueue()
    with other.together(reasons.put):
        with pytest.raises(KeyboardInterrupt), stopped.together(reasons.put):
            raise KeyboardInterrupt
        assert reasons.get(timeout=120).startswith("host 1 (")


def test_errors_are_reported_without_secrets(doctor, survey, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "hidden-1")
    survey.update(error="key hidden-1", log=["http://user:hidden-2@store/a?signature=hidden-3 failed"])
    (host,) = doctor()["devices"]["hosts"]
    assert (host["error"], host["log"]) == ("key ***", ["http://***@store/a?*** failed"])


@pytest.mark.parametrize(
    "options",
    ["--nnodes 2:4", "--nnodes 2 --standalone", "--nproc-per-node 0", "--node-rank x", "--checkpoint-dir ftp://a/b"],
)
def test_a_wrong_option_is_one_error_and_no_report(options, capsys):
    assert main(["doctor", "--json", *options.split()]) == 2
    out, err = capsys.readouterr()
    assert (out, len(err.splitlines())) == ("", 1)


@pytest.mark.parametrize("count", [3, 4, 5, 8])
def test_the_one_host_that_is_slow_with_both_neighbours_is_named(count):
    rounds = collectives.rounds(count)
    partners = [[pairs[host] for pairs in rounds if host in pairs] for host in range(count)]
    assert [set(found) for found in partners] == [{(host - 1) % count, (host + 1) % count} for host in range(count)]

    def result(host, slow):
        rates = {other: 20 if slow in (host, other) else 40 for other in partners[host]}
        return {
            "busy": False,
            "pairs": [{"partner": other, "gb_per_s": rate, "backend": "nccl"} for other, rate in rates.items()],
        }

    for slow in range(count):
        check = verdicts.collectives(hosts(*(result(host, slow) for host in range(count))), 0)
        assert [part.partition(":")[0] for part in check.detail.split("; ")] == [f"host {slow}"]
    assert verdicts.collectives(hosts(*(result(host, None) for host in range(count))), 0).status == "pass"
