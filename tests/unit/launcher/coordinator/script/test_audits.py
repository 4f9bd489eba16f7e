"""The decisions about audited steps."""

from typing import Any

from holdfast.launcher.coordinator.script.audits import Audits
from holdfast.launcher.coordinator.state.actions import Action, Record
from holdfast.launcher.records.model import RunModel
from holdfast.launcher.records.summary import summarize
from holdfast.proto.messages.bad_steps import ProductDiffers, StepAudited


def events(actions: list[Action]) -> list[dict[str, Any]]:
    return [action.event for action in actions if isinstance(action, Record)]


def passed(audits: Audits, *reports: StepAudited) -> list[dict[str, Any]]:
    """Each report is from the next of two ranks."""
    found = [audits.on_passed(rank, report, ranks=2, trainer=1) for rank, report in enumerate(reports)]
    return [event for actions in found for event in events(actions)]


def test_a_fault_is_transient_only_once_every_rank_has_passed_the_redo() -> None:
    audits = Audits()
    assert passed(audits, StepAudited(1, 8, 5)) == []
    assert events(audits.on_differs(1, 0, ProductDiffers(1, 8, "aten.mm"))) == []
    assert (audits.suspect_step, audits.take_faulty()) == (8, ())
    assert audits.on_passed(1, StepAudited(2, 8, 5), ranks=2, trainer=1) == []
    assert [event["event"] for event in passed(audits, *[StepAudited(2, 4, 5)] * 2)] == ["step_audited"]
    _, redone = passed(audits, *[StepAudited(3, 8, 5)] * 2)
    assert (redone["cause"], redone["rank"], redone["operator"], audits.suspect_step) == ("transient", 1, "aten.mm", 0)


def test_a_device_is_blamed_for_its_own_second_mismatch_and_its_successor_starts_afresh() -> None:
    audits = Audits()
    faulty = []
    for rank, host in [(1, 0), (0, 0), (1, 2), (1, 2), (1, 2)]:
        audits.on_differs(rank, host, ProductDiffers(1, 8, "aten.mm"))
        faulty.append(audits.take_faulty())
    assert faulty == [(), (), (), (1,), ()]


def test_the_summary_counts_a_repeated_step_once_and_names_steps_that_checked_nothing() -> None:
    audits = Audits()
    model = RunModel()

    def phrase(*reports: StepAudited) -> str:
        for event in passed(audits, *reports):
            model.add_event(event | {"time": 1.0})
        return summarize(model, 1.0).audit

    assert phrase() == ""
    assert phrase(*[StepAudited(1, 4, is_recomputed=True)] * 2) == "1 step audited (1 computed twice)"
    for generation in (1, 2):
        counted = phrase(*[StepAudited(generation, 8, 5)] * 2)
        assert counted == "2 steps audited (1 computed twice, 10 products checked)"
    assert phrase(StepAudited(2, 12, 5), StepAudited(2, 12)).endswith("1 step in which a rank checked nothing)")
