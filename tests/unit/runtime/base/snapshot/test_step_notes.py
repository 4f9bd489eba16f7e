"""Notes claim a difference or an agreement only where both computations support it."""

import pytest

from holdfast.proto.lease import NOTE_RING, PAGE_BYTES, RING, LeasePage
from holdfast.runtime.base.snapshot.step_notes import StepNotes


@pytest.fixture
def page():
    return LeasePage(memoryview(bytearray(PAGE_BYTES)))


def compute(page, digests, *, origin, scope=1, comparable=True):
    notes = StepNotes(page, scope)
    notes.resume(origin, comparable=comparable)
    for digest in digests:
        notes.note(8, {"batch": digest})
    compared = notes.finish(1, 8)
    return "equal" * len(compared.equal) + "different" * len(compared.different)


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [([1], [1, 2], "equal"), ([1], [2], "different"), ([1, 2], [2, 3], ""), ([], [1], ""), ([1], [], "")],
)
def test_an_interrupted_step_is_compared_as_far_as_it_had_come(page, before, after, expected):
    compute(page, range(3 * RING), origin=0, scope="another loop")
    compute(page, before, origin=0)
    assert compute(page, after, origin=7) == expected


def test_two_restarts_from_one_step_do_not_confirm_each_other(page):
    compute(page, [1], origin=7)
    assert compute(page, [1], origin=7) == ""


def test_a_redo_is_not_compared_with_the_bad_step(page):
    compute(page, [1], origin=0)
    assert compute(page, [2], origin=7, comparable=False) == ""


def test_the_notes_after_a_snapshot_outlast_those_of_many_later_steps(page):
    notes = StepNotes(page, 1)
    notes.note(8, {"batch": 1}, lasting=True)
    for step in range(9, 3 * NOTE_RING):
        notes.finish(1, step - 1)
        notes.note(step, {"batch": step})
    assert compute(page, [2], origin=7) == "different"


def test_a_process_passes_on_no_earlier_note_beyond_the_steps_that_it_has_judged(page):
    compute(page, [1], origin=0)
    compute(page, [1], origin=0, scope="another loop")
    StepNotes(page, 1).withhold_after(7)
    assert (compute(page, [2], origin=7), compute(page, [2], origin=7, scope="another loop")) == ("", "different")
