"""Master weights on an accelerator."""

from support.mixed_precision import arguments, assert_same, layers, state_of, trained
from support.threaded_job import ThreadedJob


def test_sharded_masters_stay_on_the_device_and_survive_a_kill():
    made = layers()
    expected = state_of(trained(1, 4, **arguments(layers=made)))
    threaded = ThreadedJob(4, "exact", keep_every=1, **arguments(layers=made, stages=2, replicas=2, zero=1))
    threaded.train(4, ["rank=1,step=3,at=applied"])
    assert threaded.recover().sources[1].kind == "snapshot"
    masters = [entry.tensor for engine in threaded.engines for entry in engine.entries() if entry.state == "fp32"]
    assert {master.device.type for master in masters} == {"cuda"}
    threaded.train(4)
    assert_same(state_of(threaded), expected)
