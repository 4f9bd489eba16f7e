"""The public surface only grows. `python tests/compatibility/surface.py` records additions."""

import argparse
import json

import pytest

from compatibility import surface
from support import warm


@pytest.mark.slow("imports transformers and Lightning, and runs three jobs")
@pytest.mark.parametrize("section", surface.SECTIONS)
def test_everything_that_was_released_is_still_there(section, monkeypatch):
    monkeypatch.setattr(surface, "popen", warm.Popen)
    pinned = json.loads(surface.PIN.read_text())[section]
    assert pinned
    if found := surface.violations(pinned, surface.SECTIONS[section]()):
        pytest.fail("\n".join(found), pytrace=False)


def test_no_further_internals_of_snapshots_and_parity_are_pinned():
    pinned = {"holdfast.ckpt.memory.arena.old": True}
    public = {"holdfast.ckpt.tensors.new": True}
    internal = {"holdfast.ckpt.memory.arena.new": True, "holdfast.ckpt.parity.client.new": True}
    assert surface.facts_to_pin(pinned, pinned | public | internal) == pinned | public


def released(a, b=1, *, c=2): ...


@pytest.mark.parametrize(
    ("function", "compatible"),
    [
        (lambda a, b=1, d=0, *, c=2, e=3: None, True),
        (lambda a=0, b=1, c=2, **more: None, True),
        (lambda a, *, c=2: None, False),
        (lambda a, d=0, b=1, *, c=2: None, False),
        (lambda renamed, b=1, *, c=2: None, False),
        (lambda a, *, b=1, c=2: None, False),
        (lambda a, b=5, *, c=2: None, False),
        (lambda a, b=1, *, c=2, needed: None, False),
    ],
)
def test_a_signature_may_only_gain_optional_parameters(function, compatible):
    before, after = (surface.signature_facts("f", one) for one in (released, function))
    assert (not surface.violations(before, after)) == compatible


@pytest.mark.parametrize(
    ("flags", "compatible"),
    [
        ({"--mode": {"choices": "abc", "default": "a"}, "--new": {}}, True),
        ({"--style": {"choices": "ab", "default": "a"}}, False),
        ({"--mode": {"choices": "a", "default": "a"}}, False),
        ({"--mode": {"choices": "ab", "default": "b"}}, False),
        ({"--mode": {"choices": "ab", "default": "a"}, "--new": {"required": True}}, False),
    ],
)
def test_a_command_may_only_gain_optional_flags_and_choices(flags, compatible):
    def facts(table):
        parser = argparse.ArgumentParser()
        for flag, options in table.items():
            parser.add_argument(flag, **options)
        return surface.parser_facts("tool", parser, ())

    assert (not surface.violations(facts({"--mode": {"choices": "ab", "default": "a"}}), facts(flags))) == compatible


@pytest.mark.parametrize(
    ("output", "compatible"),
    [({"rows": [{"n": 2.5, "new": ""}], "more": 1}, True), ({"rows": [{}]}, False), ({"rows": [{"n": "1"}]}, False)],
)
def test_json_may_only_gain_fields(output, compatible):
    before, after = (surface.json_facts("out", one) for one in ({"rows": [{"n": 1}]}, output))
    assert (not surface.violations(before, after)) == compatible
