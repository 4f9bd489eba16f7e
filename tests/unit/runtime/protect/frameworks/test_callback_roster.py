"""Callbacks that a script adds or removes during training are as they were after a restore, or are named."""

from holdfast.runtime.protect.frameworks.callback_roster import CallbackRoster


class Ours: ...


class Warmup: ...


class Logger: ...


def started():
    callbacks = [Ours(), Warmup(), Warmup(), Logger()]
    return callbacks, CallbackRoster(lambda: callbacks, lambda one: isinstance(one, Ours))


def test_a_removed_callback_leaves_a_restarted_script_only_when_its_first_step_begins():
    callbacks, roster = started()
    assert roster.state() == ""
    del callbacks[2]
    state = roster.state()

    callbacks, roster = started()
    expected = [*callbacks[:2], callbacks[3]]
    roster.restore(state)
    assert (len(callbacks), roster.state()) == (4, state)
    assert roster.apply() == []
    assert (callbacks, roster.state()) == (expected, state)


def test_an_added_callback_is_named_unless_the_restarted_script_adds_it_again():
    callbacks, roster = started()
    callbacks.append(Logger())
    state = roster.state()

    callbacks, roster = started()
    roster.restore(state)
    assert roster.apply() == ["the callback Logger2, which the script added during training"]
    roster.restore(state)
    callbacks.append(Logger())
    assert (roster.apply(), len(callbacks)) == ([], 5)


def test_a_process_that_repeats_a_step_undoes_its_changes():
    callbacks, roster = started()
    before = list(callbacks)
    roster.restore(roster.state())
    del callbacks[1]
    callbacks.append(Logger())
    assert (roster.apply(), callbacks) == ([], before)


def test_a_checkpoint_without_a_roster_changes_nothing():
    callbacks, roster = started()
    callbacks.append(Logger())
    roster.restore(None)
    assert (roster.apply(), len(callbacks)) == ([], 5)
