"""The process that trains after a drill has the first one's settings, and leaves its own seed on record."""

import os
from pathlib import Path

import pytest
import torch

from holdfast.proto import env

from support.repeated_files import Processes

IN_DRILL = {env.DRILL: "1"}
AFTER_DRILL = {env.DRILL: env.STARTS_OVER}


def old_file(path, text):
    path.write_text(text)
    os.utime(path, (1, 1))


def test_an_edit_reaches_no_process_of_the_drill_and_stays_in_its_file(tmp_path, capfd):
    job = Processes(tmp_path)
    old_file(job.work / "settings", "first")
    for variables in (IN_DRILL, IN_DRILL, AFTER_DRILL):
        job.run(Path("settings").read_text, Path("used").write_text, **variables)
        assert (job.work / "used").read_text() == "first"
        (job.work / "settings").write_text("next")
    assert capfd.readouterr().err.count("settings has changed since this job started") == 1


def test_a_file_that_the_setup_replaces_is_read_as_it_is(tmp_path):
    def count():
        Path("new").write_text(seen := Path("count").read_text() + "I")
        os.replace("new", "count")
        return seen

    job = Processes(tmp_path)
    old_file(job.work / "count", "")
    for variables in (IN_DRILL, AFTER_DRILL):
        job.run(count, Path("used").write_text, **variables)
    assert (job.work / "used").read_text() == "II"


@pytest.mark.parametrize(("seeds", "logged"), [((1, 2, 3), "1\n3\n"), ((1, 1, 1), "1\n")])
def test_the_records_end_with_the_seed_that_trains_and_have_one_header(tmp_path, seeds, logged):
    def record(seed):
        torch.manual_seed(seed)
        torch.save(seed, "seed.pt")
        for name, line in (("log", seed), ("table", "header")):
            with open(name, "a") as file:
                print(line, file=file)

    job = Processes(tmp_path)
    for seed, variables in zip(seeds, (IN_DRILL, IN_DRILL, AFTER_DRILL), strict=True):
        job.run(lambda seed=seed: record(seed), **variables)
    assert torch.load(job.work / "seed.pt") == seeds[-1]
    assert [(job.work / name).read_text() for name in ("log", "table")] == [logged, "header\n"]
