"""Which loops may end before their last step, so that each step must stay ready to be saved."""

import textwrap

import pytest
from tqdm import tqdm

from holdfast.runtime.heuristics.variables import exits

STAYING = {
    "plain": "for step in steps():\n    x = step",
    "continue": "for step in steps():\n    if step:\n        continue\n    x = 1",
    "inner break": "for step in steps():\n    for inner in range(3):\n        if inner:\n            break",
    "assertion": "for step in steps():\n    assert step < 5",
    "handled": "for step in steps():\n    try:\n        x = 1 / step\n    except ZeroDivisionError:\n        pass",
    "with": "for step in steps():\n    with open('/dev/null') as file:\n        file.read()",
    "finally": "try:\n    for step in steps():\n        x = step\nfinally:\n    x = 0",
    "raised again": "try:\n    for step in steps():\n        x = step\nexcept OSError:\n    x = 0\n    raise",
    "exit after it": "import sys\nfor step in steps():\n    x = step\nif x > 7:\n    sys.exit()",
    "in with": "with open('/dev/null'):\n    for step in steps():\n        x = step",
    "epochs": "for epoch in range(2):\n    for step in steps():\n        x = step\n    if epoch:\n        break",
    "progress bar": "for step in tqdm(steps()):\n    x = step",
    "disabled bar": "for step in tqdm(steps(), disable=True):\n    x = step",
}
LEAVING = {
    "break": "for step in steps():\n    if step > 7:\n        break\n    x = 1",
    "inner loop": "for epoch in range(2):\n    for step in steps():\n        if step > 7:\n            break",
    "return": "def f():\n    for step in steps():\n        if step > 7:\n            return\nf()",
    "exit": "import sys\nfor step in steps():\n    if step > 7:\n        sys.exit()",
    "handler": "for step in steps():\n    try:\n        x = float(step)\n    except StopIteration:\n        break",
    "progress bar": "for step in tqdm(steps(), disable=True):\n    if step > 7:\n        break",
    "caught": "try:\n    for step in steps():\n        x = step\nexcept OSError:\n    pass",
    "caller": "def f():\n    for step in steps():\n        x = step\ntry:\n    f()\nexcept OSError:\n    pass",
    "callee": "def check(step):\n    if step > 7:\n        raise SystemExit\nfor step in steps():\n    check(step)",
    "zip": "for step, other in zip(steps(), 'ab'):\n    x = step",
    "next": "next(steps())",
    "wrapper": (
        "def some():\n    for step in steps():\n        if step > 7:\n            return\n        yield step\n"
        "for step in some():\n    x = step"
    ),
}


@pytest.mark.parametrize("in_function", [False, True])
@pytest.mark.parametrize(
    ("source", "leaves"),
    [
        *(pytest.param(source, False, id=name) for name, source in STAYING.items()),
        *(pytest.param(source, True, id=f"leaves by {name}") for name, source in LEAVING.items()),
    ],
)
def test_a_loop_may_be_left_only_if_it_has_an_exit(source, leaves, in_function, monkeypatch):
    monkeypatch.setattr(exits, "is_own", "script".__eq__)
    monkeypatch.setattr(exits, "other_modules", lambda frames: {})
    found = []
    of_holdfast = {"__name__": "holdfast.loop", "found": found, "may_leave_loop": exits.may_leave_loop}
    exec("def steps():\n    found.append(may_leave_loop())\n    yield from range(3)", of_holdfast)
    if in_function:
        source = f"def main():\n{textwrap.indent(source, '    ')}\nmain()"
    exec(source, {"__name__": "script", "steps": of_holdfast["steps"], "tqdm": tqdm})
    assert set(found) == {leaves}
