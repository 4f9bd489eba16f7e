"""A cgroup that the OOM killer ends as a unit is reported."""

import os
from unittest import mock

import pytest

from holdfast.launcher.agent import oom_group
from holdfast.launcher.cli import run
from holdfast.launcher.doctor.checks import examine
from holdfast.launcher.doctor.peers import Peers


@pytest.mark.parametrize(
    ("own", "group", "value", "warns"),
    [
        ("0::/", "", "1", True),
        ("0::/pod/container", "pod", "1", True),
        ("0::/pod", "pod", "0", False),
        ("0::/pod", "other", "1", False),
        ("4:memory:/pod", "pod", "1", False),
    ],
)
def test_run_and_doctor_warn_if_the_snapshots_would_die_with_a_rank(
    own, group, value, warns, tmp_path, monkeypatch, capsys
):
    for name, text in {"proc/self/cgroup": own, f"sys/fs/cgroup/{group}/memory.oom.group": value}.items():
        (tmp_path / name).parent.mkdir(parents=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(oom_group, "ROOT", tmp_path)
    with mock.patch.dict(os.environ):
        run.parse([__file__])
    assert ("singleProcessOOMKill" in capsys.readouterr().err) == warns
    checks = examine(Peers(), mock.Mock(ranks=0, state_bytes=0), tmp_path)
    memory = next(check for check in checks if check.name == "memory")
    assert (memory.status, "singleProcessOOMKill" in memory.detail) == ("pass", warns)
