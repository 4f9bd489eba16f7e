"""The parity service, but it waits for an announced delivery however slow the test that plays the rank is."""

import functools
import sys

from holdfast.ckpt.ipc import daemon
from holdfast.ckpt.parity import __main__ as service

service.ParityOptions = functools.partial(service.ParityOptions, secondary_s=600.0)
daemon.leave(service.main(sys.argv[1:]))
