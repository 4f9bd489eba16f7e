"""Compare convergence with CheckFree, CheckFree+, a stale stage, rollback and other methods under the same failures.

    holdfast bench convergence --out FOLDER --to-target TEXT      time to a target loss (under an hour on one core)
    holdfast bench convergence --out FOLDER [--resume]     final losses and ablations (hours on one core)
    holdfast bench convergence --out FOLDER --report       write report.md and plots from the existing runs
    holdfast bench convergence --out FOLDER --real         check the simulator against six ranks with real SIGKILLs
    holdfast bench convergence --out FOLDER --pretrained NAME     fine-tune a model, such as EleutherAI/pythia-14m

Six stages train on TEXT, or else on the source of Python's standard library. Seeded traces with the CheckFree paper's
failure probabilities determine which stage fails when, identically for all methods. Only the plots need matplotlib. The
last line of output is JSON. The exit code is 1 if a real run differs from the simulator.
"""

import argparse
import json
from dataclasses import replace
from pathlib import Path

import torch

from holdfast.benchmarks.convergence import campaign, costs, real, report
from holdfast.benchmarks.convergence.settings import FINE_TUNING, TO_TARGET, VALIDATION_BYTES, Settings
from holdfast.benchmarks.convergence.simulator import VALIDATE_EVERY
from holdfast.benchmarks.harness.rows import exec_row
from holdfast.launcher.cli.values import at_least
from holdfast.proto.errors import ConfigError


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="holdfast bench convergence", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path, required=True, metavar="FOLDER", help="folder for the results")
    parser.add_argument("--resume", action="store_true", help="skip the runs that the folder already contains")
    parser.add_argument("--seeds", type=at_least(1), default=3, help="number of seeds (3)")
    parser.add_argument(
        "--iterations",
        type=at_least(1),
        help=f"iterations per run ({Settings().iterations}, or {FINE_TUNING.iterations} with --pretrained)",
    )
    parser.add_argument(
        "--pretrained", default="", metavar="NAME", help="fine-tune this language model of six blocks (transformers)"
    )
    parser.add_argument("--to-target", metavar="TEXT", help="measure the time to a target loss on this text file")
    parser.add_argument(
        "--costs", action="store_true", help="with --to-target, only time steps and recoveries (needs an idle machine)"
    )
    parser.add_argument("--real", action="store_true", help="run only the multi-process jobs")
    cases = [case.name for case in real.CASES]
    parser.add_argument("--case", action="append", choices=cases, default=[], help="with --real, run only this case")
    parser.add_argument("--seed", type=int, default=1, help="seed for --real (1)")
    parser.add_argument("--report", action="store_true", help="only write the tables and plots")
    return parser


def _settings(parser: argparse.ArgumentParser, arguments: argparse.Namespace) -> Settings:
    """Return the sizes that the arguments select, or exit if they do not fit together."""
    settings = replace(FINE_TUNING, pretrained=arguments.pretrained) if arguments.pretrained else Settings()
    if arguments.to_target:
        if arguments.real or arguments.pretrained:
            parser.error("--to-target cannot be combined with --real or --pretrained")
        text = Path(arguments.to_target)
        if not text.is_file() or text.stat().st_size < 2 * VALIDATION_BYTES:
            parser.error(f"--to-target needs a text file of at least {2 * VALIDATION_BYTES} bytes, and {text} is none")
        settings = replace(TO_TARGET, text=arguments.to_target)
    elif arguments.costs:
        parser.error("--costs needs --to-target")
    if arguments.iterations is not None:
        settings = replace(settings, iterations=arguments.iterations, limit=settings.limit and 3 * arguments.iterations)
    if settings.limit and settings.iterations < VALIDATE_EVERY:
        parser.error(f"--to-target needs at least {VALIDATE_EVERY} --iterations")
    if arguments.real and arguments.pretrained:
        parser.error("--real trains only from scratch: remove --pretrained")
    return settings


def main(argv: list[str] | None = None) -> int:
    parser = _parser()
    arguments = parser.parse_args(argv)
    settings = _settings(parser, arguments)
    torch.set_num_threads(1)
    out = arguments.out
    out.mkdir(parents=True, exist_ok=True)
    runs = out / "runs.jsonl"
    if arguments.real:
        return real.main(out / "real.jsonl", arguments.seed, arguments.case)
    if not (arguments.report or arguments.costs):
        if runs.exists() and not arguments.resume:
            parser.error(f"{runs} already exists; pass --resume to continue it or --report to summarize it")
        try:
            campaign.main(runs, settings, range(arguments.seeds))
        except ConfigError as error:
            parser.error(str(error))
    if settings.limit and not arguments.report:
        costs.main(out / "costs.jsonl", settings)
    print(json.dumps(report.write(out, settings)))
    return 0


if __name__ == "__main__":
    exec_row("convergence")
