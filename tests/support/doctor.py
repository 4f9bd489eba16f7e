"""Runs `holdfast doctor --json` in this process, or on several loopback hosts. Its rates do not affect the result."""

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from unittest import mock

import pytest

from holdfast.launcher.cli import main

from support import tested_versions, warm

COMMAND = ("doctor", "--json", "--min-copy-rate=1e-9", "--min-network-rate=1e-9")
TOKEN = "5ec2e7" * 8


def checks_in(output, code):
    """The checks by name. Asserts what holds for every report."""
    report = json.loads(output)
    failed = [check for check in report["checks"] if check["status"] == "fail"]
    assert (code, report["passed"]) == (int(bool(failed)), not failed)
    assert all(check["remedy"] for check in failed)
    assert TOKEN not in output
    return {check["name"]: check for check in report["checks"]}


def failures(checks):
    return {name: check["detail"] for name, check in checks.items() if check["status"] == "fail"}


@pytest.fixture
def doctor(tmp_path_factory, monkeypatch, capfd):
    """Checks one host, and asserts that nothing is left in the working or temporary folder."""
    empty = tmp_path_factory.mktemp("doctor")
    monkeypatch.chdir(empty)
    monkeypatch.setattr("holdfast.launcher.trial.runner.Popen", warm.Popen)

    def run(*options):
        with mock.patch.dict(os.environ, HOLDFAST_TOKEN=TOKEN), mock.patch.object(tempfile, "tempdir", str(empty)):
            code = main([*COMMAND, *map(str, options)])
        assert not list(empty.iterdir())
        return checks_in(capfd.readouterr().out, code)

    return run


def on_hosts(folder, *options_by_host):
    """Return the checks, which must be the same on all hosts. Each runs in its own folder, which must stay empty."""
    homes = [folder / f"host{index}" for index in range(len(options_by_host))]
    processes = []
    with contextlib.ExitStack() as stack:
        for home, options in zip(homes, options_by_host, strict=True):
            home.mkdir()
            command = [sys.executable, "-m", "holdfast.launcher.cli", *COMMAND, "--local-addr=127.0.0.1", *options]
            variables = os.environ | {
                "HOLDFAST_TOKEN": TOKEN,
                "TMPDIR": str(home),
                warm.MODULES: tested_versions.__name__,
            }
            processes.append(stack.enter_context(warm.Popen(command, cwd=home, env=variables, stdout=subprocess.PIPE)))
            stack.callback(processes[-1].terminate)
        first, *others = [checks_in(one.communicate(timeout=900)[0].decode(), one.returncode) for one in processes]
    assert all(checks == first for checks in others)
    assert not [path for home in homes for path in home.iterdir()]
    return first
