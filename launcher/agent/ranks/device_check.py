"""Runs the probe of one device and the site's --health-check, side by side and with a deadline.

Invariant: no call waits for a child. A process that uses a broken GPU may be stuck in the driver even after SIGKILL.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from holdfast.proto.errors import ConfigError
from holdfast.proto.linux import memory_file
from holdfast.proto.log import job_log, without_secrets

from ...processes import kill_group
from ..preemption import CANNOT_RUN
from . import device_probe
from .failure_detector import describe_exit

OUTPUT_BYTES: Final = 4096
LINE_LIMIT: Final = 200
SHELL: Final = "/bin/sh"
STAGES: Final = (device_probe.TESTING, device_probe.IMPORTING)


def require_startable(command: str) -> None:
    """Raise ConfigError if the shell cannot parse --health-check, or does not find its program. Nothing is run."""
    if not command.strip() or not _shell_accepts("-n", "-c", command):
        raise ConfigError(f"--health-check is not a valid shell command: {command!r}")
    words = shlex.shlex(command, posix=True, punctuation_chars=True)
    words.whitespace_split = True
    try:
        program = next((word for word in words if not re.match(r"\w+=", word)), "")
    except ValueError:  # quoting that only the shell understands
        return
    if not re.fullmatch(r"[\w./ +-]+", program) or shutil.which(program):
        return  # a name that the shell expands is known only when it runs
    if "/" in program or not _shell_accepts("-c", 'command -v -- "$0"', program):
        raise ConfigError(f"--health-check cannot start: {program!r} is not an executable program on this host")


def _shell_accepts(*arguments: str) -> bool:
    quiet = subprocess.DEVNULL
    return subprocess.call([SHELL, *arguments], stdin=quiet, stdout=quiet, stderr=quiet) == 0


class _Child:
    """A process whose output is kept in memory, so that it never blocks on a pipe."""

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        self._output = memory_file("holdfast-check")
        try:
            # It stays in the agent's session, because reap_orphans() would consume the exit code of a child in another.
            self.process = subprocess.Popen(
                command,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=self._output,
                process_group=0,
            )
        except OSError:
            os.close(self._output)
            raise

    def lines(self) -> list[str]:
        """The last lines that it has written."""
        start = max(0, os.fstat(self._output).st_size - OUTPUT_BYTES)
        text: str = without_secrets(os.pread(self._output, OUTPUT_BYTES, start).decode(errors="replace"))
        return text.strip().splitlines()

    def close(self) -> None:
        """Kill it if it still runs. `subprocess` reaps it later."""
        if self.process.poll() is None:
            kill_group(self.process.pid)
        os.close(self._output)


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckedDevice:
    """What is checked."""

    gpu: int | None
    """Its index among the GPUs that `environment` shows, or None in a CPU job."""
    environment: Mapping[str, str]
    injected: bool = False
    options: Sequence[str] = ()
    """Further options of the probe."""


class DeviceCheck:
    """One check, which starts with its creation. Raises OSError if a process cannot be created."""

    def __init__(self, target: CheckedDevice, command: str, now_s: float, timeout_s: float) -> None:
        """`command` is --health-check, or empty."""
        self._deadline_s, self._timeout_s = now_s + timeout_s, timeout_s
        probe = [sys.executable, "-P", device_probe.__file__, *target.options, *(["--fail"] if target.injected else [])]
        self._probe = _Child(probe + ([] if target.gpu is None else ["--gpu", str(target.gpu)]), target.environment)
        try:
            self._site = _Child([SHELL, "-c", command], target.environment) if command else None
        except OSError:
            self._probe.close()
            raise

    def poll(self, now_s: float) -> str | None:
        """Why the device is unhealthy, an empty string if it passed, or None while that is not known yet."""
        late = now_s > self._deadline_s
        results = [self._probe_result(late), self._site_result(late)]
        if found := next(filter(None, results), ""):
            return found
        if None in results:
            return None
        for name, child in (("the probe", self._probe), ("--health-check", self._site)):
            if child is not None and child.process.returncode != 0:
                job_log.warning(f"warning: {name} could not test the device: {self._ending(child)}")
        return ""

    def close(self) -> None:
        """Kill whatever still runs."""
        for child in filter(None, (self._probe, self._site)):
            child.close()

    def _probe_result(self, late: bool) -> str | None:
        code = self._probe.process.poll()
        if code is None and not late:
            return None
        stages = [line for line in self._probe.lines() if line in STAGES]
        failed = code != 0 and stages[-1:] == [device_probe.TESTING]
        return f"the probe failed ({self._ending(self._probe)})" if failed else ""

    def _site_result(self, late: bool) -> str | None:
        if self._site is None:
            return ""
        code = self._site.process.poll()
        if code is None and not late:
            return None
        return "" if code == 0 or code in CANNOT_RUN else f"--health-check failed ({self._ending(self._site)})"

    def _ending(self, child: _Child) -> str:
        code = child.process.returncode
        how = f"no result within {self._timeout_s:g} s" if code is None else describe_exit(code)
        printed = [line[:LINE_LIMIT] for line in child.lines() if line not in STAGES]
        return ": ".join([how, *printed[-1:]])
