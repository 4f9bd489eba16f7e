"""A job on one rank, without failures, ends with the weights of plain Python, and runs none of its objects' code."""

import functools
import json
import tempfile
from pathlib import Path

import pytest

from support import jobs
from support.protect_jobs import SCRIPTS
from support.variants import long_except

pytest.importorskip("datasets")
SCRIPT = SCRIPTS / "ordinary.py"
PROGRAMS = [(api, seed) for api in ("loop", "trainer", "transformers") for seed in range(8)]


def result_of(ended):
    assert ended.code == 0, ended.err
    (line,) = [line for line in ended.out.splitlines() if line.startswith("RESULT ")]
    return json.loads(line.removeprefix("RESULT "))


@functools.cache
def of_plain_python(api, seed):
    with tempfile.TemporaryDirectory() as folder:
        return result_of(jobs.reference(Path(folder), SCRIPT, api, str(seed), "plain"))


@pytest.mark.parametrize("program", long_except(PROGRAMS, ("trainer", 0)), ids=str)
def test_a_generated_program_has_the_weights_of_plain_python(tmp_path, program):
    api, seed = program
    expected = of_plain_python("loop" if api == "trainer" else api, seed)
    options = ("--standbys", "0", *(["--protect"] if api == "transformers" else []))
    found = result_of(jobs.job(tmp_path / "job", 1, SCRIPT, api, str(seed), options=options))
    assert found["touched"] == []
    assert found["state"] == expected["state"]
