"""What is logged when a rank dies: one traceback with the user's frames, or an OOM kill."""

from pathlib import Path
from typing import Any

import pytest
import torch

from holdfast.launcher.agent.ranks.exit_reason import OomKills, Raised
from holdfast.launcher.agent.ranks.failure_detector import Death, why_not_replace
from holdfast.runtime.base.rank.excepthook import describe_error
from holdfast.runtime.trainer.config import TrainerConfig


def error_of(call: Any) -> Exception:
    with pytest.raises(Exception) as caught:  # noqa: PT011 (any error will do)
        call()
    return caught.value


def places(trace: str) -> list[str]:
    return [line.split('"')[1].rpartition("/")[2] for line in trace.splitlines() if line.startswith("  File")]


def test_an_error_in_a_layer_shows_the_users_frames_and_the_innermost_frame() -> None:
    class Layer(torch.nn.Module):
        def forward(self, x: torch.Tensor) -> torch.Tensor:
            return torch.nn.functional.layer_norm(x, (3,))

    message = describe_error(error_of(lambda: torch.nn.Sequential(Layer())(torch.zeros(2, 4))))
    assert set(places(message["trace"])[:-1]) == {"test_exit_reason.py"}
    assert places(message["trace"])[-1] == "functional.py"
    assert message["what"].startswith("RuntimeError: Given normalized_shape")
    assert message["where"].startswith("RuntimeError at test_exit_reason.py:")


def test_the_cause_of_an_error_is_shown_with_it() -> None:
    def fails() -> None:
        try:
            torch.zeros(2).view(3)
        except RuntimeError as error:
            raise KeyError("label") from error

    trace = describe_error(error_of(fails))["trace"]
    assert trace.index("shape '[3]' is invalid") < trace.index("direct cause") < trace.index("KeyError: 'label'")


def test_an_error_in_holdfast_shows_the_full_traceback() -> None:
    message = describe_error(
        error_of(lambda: TrainerConfig(layers=[], loss=None, optimizer=None, data=None, microbatch_size=0))
    )
    assert "config.py" in places(message["trace"])


def test_an_error_without_a_message_or_traceback_still_has_a_name() -> None:
    assert describe_error(KeyError()) == {"what": "KeyError", "where": "KeyError", "trace": "KeyError\n", "origin": ""}


def test_device_errors_on_one_line_differ_by_their_messages_but_not_by_addresses_or_numbers() -> None:
    def where(message: str) -> str:
        wrapper = ValueError("the step failed")
        wrapper.__cause__ = RuntimeError(message)
        return describe_error(wrapper)["where"]

    kinds = [
        "CUDA error: illegal access at {} on device {} ({}, {})",
        "CUDA error: launch failure\n{}",
        "NCCL error, unhandled cuda error\nCuda failure {1} 'uncorrectable ECC error encountered'",
        "NCCL error, unhandled cuda error\nCuda failure {1} 'uncorrectable NVLink error detected'",
    ]
    first = [where(kind.format("0x7f3a00", 0, "GPU-5f2c-aa", "0000:3b:00.0")) for kind in kinds]
    assert first == [where(kind.format("0xDEAD", 12, "GPU-bc01-7e", "0000:af:00.0")) for kind in kinds]
    assert len(set(first)) == len(kinds)


def test_one_error_of_many_ranks_is_one_traceback_and_a_line_for_each(
    capsys: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    raised = Raised()
    message = {"what": "ValueError: no", "where": "ValueError at a.py:3", "trace": "Traceback of it\n"}
    for rank in (2, 0, 2):
        raised.record(rank, message, "")
    assert capsys.readouterr().err.splitlines() == [
        "Traceback of it",
        "[holdfast] rank 2: ValueError: no",
        "[holdfast] rank 0: ValueError: no",
    ]
    assert (raised.take(2), raised.take(2), raised.take(1)) == ("ValueError at a.py:3", "", "")
    log = tmp_path / "stderr.log"
    log.write_text("before\n")
    raised.record(1, message, str(log))
    assert log.read_text() == "before\nTraceback of it\n"
    assert capsys.readouterr().err == "[holdfast] rank 1: ValueError: no\n"
    raised.record(2, message, "", step=900)
    assert capsys.readouterr().err == "[holdfast] rank 2: ValueError: no\n"


def test_another_error_on_the_same_line_has_its_own_traceback(capsys: pytest.CaptureFixture[str]) -> None:
    raised = Raised()
    layers = [torch.nn.Linear(3, 1), torch.nn.LayerNorm(3), torch.nn.Linear(3, 1)]
    messages = [describe_error(error_of(lambda layer=layer: layer(torch.zeros(4)))) for layer in layers]
    assert len({message["where"] for message in messages}) == 1
    for step, message in enumerate(messages):
        raised.record(0, message, "", step=step)
    assert capsys.readouterr().err.count("Traceback") == 2


def test_a_repeated_error_ends_the_job_unless_a_step_was_committed() -> None:
    def died(step: int, where: str = "ValueError at a.py:3", injected: bool = False) -> Death:
        return Death(step, "exit 1", injected, where)

    assert why_not_replace(2, [died(7)], used=0, budget=10) == ""
    assert why_not_replace(2, [died(7), died(7)], used=1, budget=10) == (
        "rank 2 raised the same error again after step 7: ValueError at a.py:3"
    )
    assert why_not_replace(2, [died(7), died(8)], used=1, budget=10) == ""
    assert why_not_replace(2, [died(7), died(7, "OSError at a.py:9")], used=1, budget=10) == ""
    assert why_not_replace(2, [died(7, injected=True), died(7)], used=1, budget=10) == ""
    assert why_not_replace(2, [died(7, ""), died(7, "")], used=1, budget=10) == ""


@pytest.mark.parametrize(
    ("group", "file", "before"),
    [
        ("0::/slurm/job_3\n", "sys/fs/cgroup/slurm/job_3/memory.events", "max 7\noom 1\n"),
        ("0::/of/the/host\n", "sys/fs/cgroup/memory.events", "oom 1\n"),
        ("4:cpu,memory:/job\n0::/\n", "sys/fs/cgroup/memory/job/memory.oom_control", "under_oom 0\n"),
        ("", "proc/vmstat", "nr_free_pages 77\n"),
    ],
    ids=["cgroup v2", "container", "cgroup v1", "machine"],
)
def test_the_kernels_counter_distinguishes_an_oom_kill_from_other_kills(
    group: str, file: str, before: str, tmp_path: Path
) -> None:
    def count(kills: int) -> None:
        for path, text in {"proc/self/cgroup": group, file: f"{before}oom_kill {kills}\noom_group_kill 9\n"}.items():
            (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / path).write_text(text)

    count(3)
    kills = OomKills(tmp_path)
    assert not kills.one_more()
    count(5)
    assert [kills.one_more() for _ in range(3)] == [True, True, False]
