"""Compare convergence with CheckFree, CheckFree+, a stale stage, rollback and other methods under the same failures.

    holdfast bench convergence --out FOLDER [--resume]     run the campaign (hours on one core) into runs.jsonl
    holdfast bench convergence --out FOLDER --report       write report.md and plots from the existing runs
    holdfast bench convergence --out FOLDER --real         check the simulator against six ranks with real SIGKILLs
    holdfast bench convergence --out FOLDER --pretrained NAME     fine-tune a model, such as EleutherAI/pythia-14m

Six stages train on the source of Python's standard library. Seeded traces with the CheckFree paper's failure
probabilities determine which stage fails when, identically for all methods. Only the plots need matplotlib. The last
line of output is JSON. The exit code is 1 if a real run differs from the simulator.
"""

from __future__ import annotations

import argparse
import json
import sys
from dataclasses import replace
from pathlib import Path

import torch

from holdfast.benchmarks.convergence import campaign, real, report
from holdfast.benchmarks.convergence.settings import FINE_TUNING, TO_TARGET, Settings
from holdfast.proto.errors import ConfigError


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="holdfast bench convergence", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path, required=True, metavar="FOLDER", help="folder for the results")
    parser.add_argument("--resume", action="store_true", help="skip the runs that the folder already contains")
    parser.add_argument("--seeds", type=int, default=3, help="number of seeds (3)")
    parser.add_argument(
        "--iterations",
        type=int,
        help=f"iterations per run ({Settings().iterations}, or {FINE_TUNING.iterations} with --pretrained)",
    )
    parser.add_argument(
        "--pretrained", default="", metavar="NAME", help="fine-tune this language model of six blocks (transformers)"
    )
    parser.add_argument("--to-target", metavar="TEXT", help="measure the time to a target loss on this text file")
    parser.add_argument("--real", action="store_true", help="run only the multi-process jobs")
    parser.add_argument(
        "--case",
        action="append",
        default=[],
        help=f"with --real, run only this case: {', '.join(c.name for c in real.CASES)}",
    )
    parser.add_argument("--seed", type=int, default=1, help="seed for --real (1)")
    parser.add_argument("--report", action="store_true", help="only write the tables and plots")
    return parser


def main(argv: list[str] | None = None) -> int:
    parser = _parser()
    arguments = parser.parse_args(argv)
    settings = replace(FINE_TUNING, pretrained=arguments.pretrained) if arguments.pretrained else Settings()
    if arguments.to_target:
        settings = replace(TO_TARGET, text=arguments.to_target)
    if arguments.iterations is not None:
        settings = replace(settings, iterations=arguments.iterations)
    if arguments.real and arguments.pretrained:
        parser.error("--real trains only from scratch: remove --pretrained")
    if arguments.seeds < 1 or settings.iterations < 1:
        parser.error("--seeds and --iterations must be at least 1")
    unknown = set(arguments.case) - {case.name for case in real.CASES}
    if unknown:
        parser.error(
            f"--case {sorted(unknown)[0]!r} is unknown; choose from {', '.join(case.name for case in real.CASES)}"
        )
    torch.set_num_threads(1)
    out = arguments.out
    out.mkdir(parents=True, exist_ok=True)
    runs = out / "runs.jsonl"
    if arguments.real:
        return real.main(out / "real.jsonl", arguments.seed, arguments.case)
    if not arguments.report:
        if runs.exists() and not arguments.resume:
            parser.error(f"{runs} already exists; pass --resume to continue it or --report to summarize it")
        try:
            campaign.main(runs, settings, range(arguments.seeds))
        except ConfigError as error:
            parser.error(str(error))
    print(json.dumps(report.write(out, settings)))
    return 0


if __name__ == "__main__":
    sys.exit(main())
