"""The agent's event loop."""

from queue import SimpleQueue

from holdfast.launcher.agent.event_loop import Loop, due_at


def test_long_waits_share_their_wake_ups_and_none_ends_late():
    assert [due_at(100.03, 0.5), due_at(100.4, 0.5), due_at(99.52, 1.0), due_at(98.9, 2.0)] == [100.5] * 4
    assert due_at(100.0, 0.125) == 100.125


def test_a_repeated_call_continues_after_an_error():
    seen = SimpleQueue()
    loop = Loop(seen.put)
    loop.repeat(0.001, lambda: 1 / 0)
    loop.start()
    try:
        assert [type(seen.get(timeout=60.0)) for _ in range(3)] == [ZeroDivisionError] * 3
    finally:
        loop.stop()


def test_a_rest_skips_ticks_until_a_call_is_posted():
    seen = SimpleQueue()
    loop = Loop(seen.put)

    def tick():
        loop.rest(3600.0)
        loop.later(0.02, lambda: seen.put("timer"))
        seen.put("tick")

    loop.every(0.001, tick)
    loop.start()
    try:
        for _ in range(2):
            assert [seen.get(timeout=60.0), seen.get(timeout=60.0)] == ["tick", "timer"]
            assert seen.empty()
            loop.post(lambda: None)
    finally:
        loop.stop()
