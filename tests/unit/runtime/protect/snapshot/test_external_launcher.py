"""Finding the launcher of a rank that has no agent, using a fake /proc."""

from pathlib import Path

import pytest

from holdfast.runtime.protect.snapshot.external_launcher import launcher_of

TORCHRUN = {"TORCHELASTIC_RUN_ID": "none", "RANK": "1"}


class Processes:
    """A folder like /proc."""

    def __init__(self, root: Path) -> None:
        self.root = root
        (root / "self" / "ns").mkdir(parents=True)
        (root / "self" / "ns" / "pid").symlink_to("pid:[4026531836]")

    def add(self, process: int, parent: int, *, born: int = 5, **environment: str) -> None:
        """Add a process whose name contains a closing parenthesis, as a real name may."""
        folder = self.root / str(process)
        folder.mkdir(exist_ok=True)
        folder.joinpath("environ").write_text("".join(f"{name}={value}\0" for name, value in environment.items()))
        fields = ["S", str(parent), *["0"] * 17, str(born), "0"]
        folder.joinpath("stat").write_text(f"{process} (a) b) {' '.join(fields)}\n")


@pytest.fixture
def processes(tmp_path: Path) -> Processes:
    made = Processes(tmp_path)
    made.add(1, 0)
    made.add(10, 1, PATH="/bin", NOT_TORCHELASTIC_RUN_ID="1")
    return made


def test_a_rank_finds_its_launcher_through_the_programs_between_them(processes: Processes) -> None:
    processes.add(11, 10, **TORCHRUN)
    processes.add(12, 11, **TORCHRUN)
    found = launcher_of(TORCHRUN, 12, processes.root)
    assert found[0] == 10
    assert found == launcher_of(TORCHRUN, 10, processes.root)


def test_under_srun_torchrun_is_the_launcher_and_not_slurm(processes: Processes) -> None:
    processes.add(20, 10, SLURM_STEP_ID="0")
    assert launcher_of({**TORCHRUN, "SLURM_STEP_ID": "0"}, 20, processes.root)[0] == 20
    assert launcher_of({"SLURM_STEP_ID": "0"}, 20, processes.root)[0] == 10


def test_each_launch_has_its_own_name_even_if_the_pid_is_reused(processes: Processes) -> None:
    names = {
        launcher_of(TORCHRUN, 10, processes.root)[1],
        launcher_of({**TORCHRUN, "RANK": "0"}, 10, processes.root)[1],
    }
    assert len(names) == 1
    names.add(launcher_of({"TORCHELASTIC_RUN_ID": "mine"}, 10, processes.root)[1])
    processes.add(10, 1, born=6)
    names.add(launcher_of(TORCHRUN, 10, processes.root)[1])
    assert len(names) == 3


def test_a_process_that_nothing_would_restart_has_no_launcher(processes: Processes) -> None:
    assert launcher_of({"RANK": "0", "WORLD_SIZE": "2"}, 10, processes.root) == (0, "")
