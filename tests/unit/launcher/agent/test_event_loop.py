"""The agent's event loop."""

from queue import SimpleQueue

from holdfast.launcher.agent.event_loop import Loop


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
