"""Each replica's last step can be saved on another host."""

from holdfast.launcher.coordinator.state.fanout import host_spans
from holdfast.proto.messages.rank import LIVE, Form, Participant
from holdfast.proto.recovery.remote_replicas import remote_replicas

HOSTS = {0: 4, 1: 4, 2: 1, 3: 1, 4: 7, 5: 4}


def test_the_replicas_of_the_next_host_share_the_work():
    assert remote_replicas(range(6), HOSTS) == {0: 2, 1: 3, 5: 2, 2: 4, 3: 4, 4: 0}
    assert remote_replicas((1, 3), HOSTS) == {1: 3, 3: 1}
    assert remote_replicas((0, 1), HOSTS) == remote_replicas((0, 2), {}) == {}


def test_a_form_gives_the_host_of_every_rank():
    spans = host_spans(Participant(rank, 0, host, LIVE) for rank, host in HOSTS.items())
    assert Form(1, (), 0, spans=(0, 5), host_spans=spans).hosts == HOSTS
