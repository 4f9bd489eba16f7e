"""`adopt`: write a manifest for another framework's checkpoint, so that it can be verified without converting it.

    global_step100/            the original files, unchanged
    global_step100.holdfast/   MANIFEST and COMMIT; with --digest, checksums of every byte, computed in one pass

Every verb that is given `global_step100` finds the manifest next to it.
"""

import argparse
from pathlib import Path
from typing import Final

from holdfast.proto.units import format_size

from ..universal.errors import UsageError
from ..universal.tools.adopt import adopt, covered_files, default_home
from .arguments import Parser, local_only
from .console import Console, unchecked_json, unchecked_lines
from .source import open_path, record_step, resolve

EXAMPLES: Final = """\
  holdfast ckpt adopt checkpoints/global_step100
  holdfast ckpt adopt checkpoints/global_step100 --digest --jobs 4
  holdfast ckpt adopt /read-only/step-100 --out manifests/step-100"""


def add(parser: Parser) -> None:
    parser.add_argument("path", help="folder of a checkpoint written by another framework")
    parser.add_argument(
        "--out", metavar="FOLDER", help="folder for the manifest (default: NAME.holdfast, next to the checkpoint)"
    )
    parser.add_argument("--digest", action="store_true", help="read all data once and store its checksums")
    parser.add_argument("--dry-run", action="store_true", help="show what would be read and written, and write nothing")


def run(arguments: argparse.Namespace, console: Console) -> int:
    for given in filter(None, (arguments.path, arguments.out)):
        local_only(given, "adopt needs local folders: adopt a local copy, and upload NAME.holdfast next to NAME")
    path, is_holdfast = resolve(arguments.path, adopted=False)
    if is_holdfast:
        raise UsageError(
            "the checkpoint is already in Holdfast's format and does not need to be adopted", path=str(path)
        )
    checkpoint = open_path(path, adopted=False)
    record_step(console, checkpoint, path)
    home = Path(arguments.out) if arguments.out else default_home(path if path.is_file() else checkpoint.root)
    total = sum({s.span: s.span.nbytes for t in checkpoint.states.values() for s in t.slabs}.values())
    pieces = sum(len(tensor.slabs) for tensor in checkpoint.states.values())
    value = {
        "path": str(home),
        "format": checkpoint.format,
        "tensors": len(checkpoint.states),
        "pieces": pieces,
        "bytes_read": total if arguments.digest else 0,
        "digests": arguments.digest,
        "dry_run": arguments.dry_run,
        "files": covered_files(checkpoint),
        "unchecked": unchecked_json(checkpoint.skipped),
    }
    uncovered = unchecked_lines(checkpoint.skipped, "not covered")
    what = f"{checkpoint.format}, {len(checkpoint.states)} tensors in {pieces} pieces"
    how = f"{format_size(total)} digested" if arguments.digest else "no digests: --digest adds them"
    if arguments.dry_run:
        console.result(value, [*uncovered, f"would write {home}: {what}, {how}"])
        return 0
    reached = 0

    def progress(done: int, _: int) -> None:
        nonlocal reached
        reached = done

    with console.progress("adopt", total if arguments.digest else 0, lambda: reached):
        adopt(checkpoint, str(home), digests=arguments.digest, jobs=arguments.jobs, progress=progress)
    console.result(value, [*uncovered, f"{home}: {what}, {how}"])
    return 0
