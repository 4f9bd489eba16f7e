"""Compare generated jobs with plain PyTorch: enough to cover every pair of features, and random ones.

    PYTHONPATH=tests python -m long.combinations [--random 500] [--apis trainer protect] [--folder DIR]

Each job is printed with the values that are not the plainest. Pass that text to --jobs to run it again.
"""

import argparse
import json
import shutil
import sys
import tempfile
from pathlib import Path

from support.combinations import compare, table


def jobs_of(arguments):
    if arguments.jobs:
        return [table.plainest(**job) for job in arguments.jobs]
    pairs = [job for api in arguments.apis for job in table.all_pairs(api, arguments.seed)]
    seeds = range(arguments.seed, arguments.seed + arguments.random)
    return pairs + [table.at_random(arguments.apis[seed % len(arguments.apis)], seed) for seed in seeds]


def passes(folder, job):
    plainest = table.plainest(job["api"])
    text = json.dumps({name: value for name, value in job.items() if name == "api" or value != plainest[name]})
    try:
        compare.check(folder, job)
    except AssertionError as error:
        print(f"FAILED {folder.name} {text}\n    {str(error).splitlines()[0]}", flush=True)
        return False
    print(f"ok {folder.name} {text}", flush=True)
    shutil.rmtree(folder)
    return True


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--apis", nargs="+", choices=table.LAYOUTS, default=list(table.LAYOUTS))
    parser.add_argument("--random", type=int, default=0, metavar="N", help="add N random jobs")
    parser.add_argument("--first", type=int, default=0, metavar="N", help="continue at job N")
    parser.add_argument("--every", type=int, default=1, metavar="N", help="run every Nth job, as one of N processes")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--jobs", nargs="+", type=json.loads, metavar="JSON")
    parser.add_argument("--folder", type=Path, help="keep the files of failed jobs in this new folder")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        folder = (arguments.folder or Path(scratch)).absolute()
        numbered = list(enumerate(jobs_of(arguments)))[arguments.first :: arguments.every]
        results = [passes(folder / str(number), job) for number, job in numbered]
    print(f"{sum(results)} of {len(results)} jobs match")
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
