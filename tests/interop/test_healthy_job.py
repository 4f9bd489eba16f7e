"""A job on one rank, without failures, ends with the weights of plain Python, and runs none of its objects' code."""

import json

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


@pytest.mark.parametrize("program", long_except(PROGRAMS, ("trainer", 0), ("transformers", 1)), ids=str)
def test_a_generated_program_has_the_weights_of_plain_python(tmp_path, program):
    api, seed = program
    expected = result_of(jobs.reference(tmp_path / "plain", SCRIPT, api, str(seed), "plain"))
    options = ("--standbys", "0", *(["--protect"] if api == "transformers" else []))
    found = result_of(jobs.job(tmp_path / "job", 1, SCRIPT, api, str(seed), options=options))
    assert found["touched"] == []
    assert found["state"] == expected["state"]
