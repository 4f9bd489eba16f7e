"""Decides whether two hosts were started for the same job. No I/O.

A name decides if there is one: --rdzv-id, and otherwise --job-id. Hosts without a name are compared by their commands.
This prevents accidents, such as one user's two jobs on the default port. Only a secret keeps out an attacker.
"""

import argparse
import hashlib
import json
import os
from collections.abc import Mapping
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from holdfast.proto.redaction import without_passwords

UNNAMED: Final = "none"  # torchrun's default --rdzv-id
_NAME_IT: Final = "if this host belongs to that job, pass the same --rdzv-id on all its hosts"


@dataclass(frozen=True, slots=True)
class JobIdentity:
    """What a host's command says about the job that it is meant for.

    Attributes:
        run_id: The value of --rdzv-id.
        binding: Whether another `run_id` means another job. The hosts of a --rdzv-file may be separate jobs to their
            scheduler, so there it is true only if the user chose the id.
        job_id: The value of --job-id.
        script: The script's file name. Its folder may differ between hosts.
        arguments: A short digest of the script's arguments, which may be confidential.
    """

    run_id: str = UNNAMED
    binding: bool = True
    job_id: str = ""
    script: str = ""
    arguments: str = ""


def identity_of(arguments: argparse.Namespace, environment: Mapping[str, str]) -> JobIdentity:
    """The identity of a parsed `holdfast run` command."""
    chosen = "--rdzv-id" in arguments.given or "PET_RDZV_ID" in environment
    words = [without_passwords(word, before) for before, word in pairwise(["", *arguments.training_script_args])]
    return JobIdentity(
        run_id=arguments.rdzv_id or UNNAMED,
        binding=chosen or not arguments.rdzv_file,
        job_id=arguments.job_id,
        script=os.path.basename(arguments.training_script),
        arguments=hashlib.sha256(json.dumps(words).encode()).hexdigest()[:8],
    )


def difference(own: JobIdentity, other: JobIdentity, *, same_arguments: bool = True) -> str:
    """Why `other` is a host of another job, as the end of a sentence about that job. "" if it is of the same job."""
    if own.run_id != other.run_id and own.binding and other.binding:
        return f"has --rdzv-id {other.run_id}, not {own.run_id}"
    if own.run_id == other.run_id != UNNAMED:
        return ""
    if own.job_id and other.job_id:
        return "" if own.job_id == other.job_id else f"has --job-id {other.job_id}, not {own.job_id} ({_NAME_IT})"
    if own.script != other.script:
        return f"runs {other.script}, not {own.script} ({_NAME_IT})"
    if same_arguments and own.arguments != other.arguments:
        return f"runs {other.script} with other arguments ({_NAME_IT})"
    return ""
