"""Run real programs without Holdfast, and with it through a kill and a requeue. Exit with 1 if a row fails."""

import argparse
import importlib.metadata
import subprocess
import sys
from pathlib import Path

from programs import compare, install, table
from programs.jobs import JobFailed, Jobs
from programs.program import ROOT, load, names

LIBRARIES = ("torch", "transformers", "lightning", "pytorch-lightning")


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="make test-programs ARGS=", description=__doc__)
    parser.add_argument("rows", nargs="*", default=names(), help=f"default: all of {', '.join(names())}")
    parser.add_argument("--release", metavar="REVISION", help="test this git revision instead of the working tree")
    parser.add_argument("--record", action="store_true", help="store the results, and write the manual's table")
    parser.add_argument("--reuse-original", action="store_true", help="keep the last inputs and run without Holdfast")
    parser.add_argument("--environments", type=Path, default=Path(sys.prefix, "programs"), metavar="DIR")
    parser.add_argument("--work", type=Path, default=ROOT / "build/programs", metavar="DIR", help="for jobs and logs")
    arguments = parser.parse_args()
    if unknown := set(arguments.rows) - set(names()):
        parser.error(f"no row {', '.join(sorted(unknown))}: choose from {', '.join(names())}")
    return arguments


def run(name: str, holdfast: Path, arguments: argparse.Namespace) -> table.Result:
    program = load(name)
    environment = install.environment_of(program, arguments.environments.resolve())
    folder = arguments.work.resolve() / name
    jobs = Jobs(name, program, environment, folder)
    if not (arguments.reuse_original and (folder / "original/digests.json").exists()):
        jobs.run_original()
    try:
        jobs.run_protected(holdfast)
    except JobFailed as failure:
        return result_of(jobs, str(failure))
    return result_of(jobs)


def result_of(jobs: Jobs, failure: str = "") -> table.Result:
    """Print what is wrong, too."""
    folder = jobs.folder
    tensors = [] if failure else compare.other_tensors(folder)
    files = [] if failure else compare.other_files(folder, jobs.program.requeue_files)
    log = (folder / "protected.log").read_text(errors="replace")
    warnings = compare.warnings(log.replace(f"{folder}/protected/", "").replace(f"{jobs.environment}/", ""))
    for finding in [*tensors[:5], *files, *warnings]:
        print(f"  {finding}")
    packages = importlib.metadata.distributions(path=[str(install.site_packages(jobs.environment))])
    versions = {package.name.replace("_", "-"): package.version for package in packages}
    return table.Result(
        version=jobs.program.requirements[0].partition("==")[2],
        libraries={library: versions[library] for library in LIBRARIES if library in versions},
        failure=failure,
        other_tensors=len(tensors),
        other_files=files,
        warnings=warnings,
    )


def main() -> int:
    arguments = parse()
    holdfast = install.holdfast_path(arguments.release, arguments.work.resolve() / "releases")
    results = {}
    for name in arguments.rows:
        print(f"{name}: logs are in {arguments.work / name}", flush=True)
        try:
            results[name] = run(name, holdfast, arguments)
        except (AssertionError, subprocess.SubprocessError) as error:
            print(f"  no result: {error}")
            continue
        if arguments.record:
            table.record(name, results[name])
    print(table.render(results), end="")
    return 0 if all(name in results and results[name].is_expected(load(name)) for name in arguments.rows) else 1


if __name__ == "__main__":
    sys.exit(main())
