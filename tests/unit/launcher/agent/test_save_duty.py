"""What an agent asks of its saver while it shuts down."""

import math
import signal
from unittest.mock import MagicMock

import pytest

from holdfast.launcher.agent.host import HostServices
from holdfast.launcher.agent.shutdown import HostShutdown
from holdfast.proto.recovery.save_duty import SaveDuty


@pytest.mark.parametrize(
    ("stopped", "of_job", "expected"),
    [
        (True, SaveDuty.NONE, SaveDuty.STOPPING),
        (True, SaveDuty.CUT_OFF, SaveDuty.CUT_OFF),
        (False, SaveDuty.NONE, SaveDuty.NONE),
    ],
)
def test_the_saver_looks_for_silent_hosts_before_the_ranks_of_a_stopped_host_have_exited(stopped, of_job, expected):
    host = MagicMock(_trained_s=0.0)
    parts = host._parts
    parts.daemons.saving.grace_s = 20.0
    parts.daemons.stop_s.return_value = 20.0
    parts.supervisor.watcher.running.return_value = []
    host.session.save_duty.return_value = of_job
    host.shutdown = HostShutdown("job", MagicMock(end_time=math.inf), MagicMock(), parts)
    host.shutdown.settle(signal.SIGTERM, stopped=stopped)
    HostServices._pass_save_duty(host)
    parts.daemons.saver.set_duty.assert_called_once_with(expected)
