"""The records that `holdfast replay` needs. The agent of rank 0 writes them for a job that uses Trainer.

    events.d/command.json       a RecordedCommand
    events.d/numerics-T.txt     the numerics identity of the script's trainer T
    events.d/values-N.bin       StepValues (proto/lease.py) from incarnation N of rank 0

Invariant: only the variables in VARIABLES are recorded or applied, and arguments that look like secrets are left out.
Only its owner can read the command, because other arguments may be secrets too.
"""

import contextlib
import hashlib
import json
import os
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Final

from holdfast.proto import env
from holdfast.proto.errors import ConfigError
from holdfast.proto.inputs.records import load_record, record_bytes
from holdfast.proto.lease import VALUES, StepValues
from holdfast.proto.lineage import Course, course_in
from holdfast.proto.rank_options import options_in
from holdfast.proto.redaction import redacted_arguments, redacted_word

from .files import PORTION, RunRecords

COMMAND: Final = "command.json"
HIDDEN: Final = "<not recorded>"
OF_SCRIPT: Final = (
    *("WORLD_SIZE", "LOCAL_WORLD_SIZE", env.JOB, env.SEED),
    *("OMP_NUM_THREADS", "MKL_NUM_THREADS", "MKL_CBWR", "ATEN_CPU_CAPABILITY"),
    *("CUBLAS_WORKSPACE_CONFIG", "NVIDIA_TF32_OVERRIDE", "TORCH_ALLOW_TF32_CUBLAS_OVERRIDE"),
)
"""The variables that a replayed script sees as rank 0 saw them. HOLDFAST_SEED seeds a script that sets no seed."""
RECOVERY: Final = "HOLDFAST_RECOVERY"
"""The name under which the recovery mode is stored among the variables."""
VARIABLES: Final = (*OF_SCRIPT, RECOVERY, env.CHECKPOINTS, env.RESUME, env.RESUME_STEP, env.RESUME_MAP, env.COURSE)


@dataclass(frozen=True, slots=True)
class RecordedCommand:
    """How rank 0 was started. `argv` begins with the script or the module's name."""

    argv: Sequence[str]
    is_module: bool
    cwd: str
    script_digest: str = ""
    variables: Mapping[str, str] = field(default_factory=dict)

    @staticmethod
    def of(
        argv: Sequence[str], is_module: bool, script: Path | None, environment: Mapping[str, str]
    ) -> RecordedCommand:
        """Describe a program that starts in the current folder. `script` is the file that it runs."""
        variables = {name: redacted_word(environment[name], HIDDEN) for name in VARIABLES if name in environment}
        variables[RECOVERY] = options_in(environment).recovery
        if env.COURSE in variables:  # Its paths are not needed, and hiding a secret in one would break the JSON.
            variables |= Course(skip_steps=course_in(environment).skip_steps).environment()
        words = [argv[0], *redacted_arguments(argv[1:], HIDDEN)]
        return RecordedCommand(words, is_module, os.getcwd(), digest_of_script(script), variables)

    def encode(self) -> str:
        """Return the text of the record."""
        return json.dumps(asdict(self), indent=1) + "\n"


def digest_of_script(script: Path | None) -> str:
    """Return the SHA-256 of a file, or an empty string if it cannot be read."""
    try:
        return hashlib.sha256(script.read_bytes()).hexdigest() if script is not None and script.is_file() else ""
    except OSError:
        return ""


def numerics_name(trainer: int) -> str:
    """Return the name of the file with a trainer's numerics identity."""
    return f"numerics-{trainer}.txt"


def read_numerics(records: RunRecords, trainer: int) -> str:
    """Return a trainer's numerics identity, or an empty string if the run did not record it."""
    for path in records.files(numerics_name(trainer)):
        with contextlib.suppress(ValueError):
            return record_bytes(path).decode(errors="replace")
    return ""


def read_command(records: RunRecords) -> RecordedCommand | None:
    """Return the run's command, or None if it was not recorded. Raises ConfigError if the record is damaged."""
    for path in records.files(COMMAND):
        try:
            stored = load_record(path, dict)
            found = RecordedCommand(stored["argv"], stored["is_module"], stored["cwd"], stored["script_digest"])
            variables = {name: value for name, value in stored["variables"].items() if name in VARIABLES}
            texts = [found.argv[0], found.cwd, *found.argv, *variables.values()]
            if isinstance(found.argv, list) and "\0" not in "".join(texts) and int(variables["WORLD_SIZE"]) > 0:
                return replace(found, variables=variables)
            reason = "a value is invalid"
        except (ValueError, LookupError, TypeError, AttributeError, OverflowError) as error:
            reason = f"{type(error).__name__}: {error}"
        raise ConfigError(f"{path} is damaged ({reason}): move it away, and pass the script after --")
    return None


def read_values(records: RunRecords) -> Iterator[StepValues]:
    """Yield the recorded values in the order of their computation. A step that was repeated appears again."""
    for path in records.files("values-*.bin"):
        with path.open("rb") as file:
            while portion := file.read(PORTION * VALUES.size):
                complete = portion[: len(portion) - len(portion) % VALUES.size]
                yield from (one for one in map(StepValues._make, VALUES.iter_unpack(complete)) if one.step > 0)
