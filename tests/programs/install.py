"""Installs the programs. Holdfast itself is only put on their path, so one environment serves all of its revisions."""

import os
import re
import shutil
import subprocess
import textwrap
import tomllib
from pathlib import Path

from programs.program import ROOT, Edit, Program


def environment_of(program: Program, parent: Path) -> Path:
    """Install the program and Holdfast's dependencies, unless that has been done."""
    folder = parent / re.split(r"[^\w.-]", program.requirements[0])[0]
    dependencies = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    requirements = [*program.requirements, *dependencies]
    stamp = folder / ".ready"
    if not stamp.exists() or stamp.read_text().splitlines() != [*requirements, *program.overrides]:
        uv = os.environ.get("UV", "uv")
        if not folder.exists():
            subprocess.run([uv, "venv", "-q", "--no-project", "--python", program.python, folder], check=True)
        (overrides := folder / "overrides.txt").write_text("\n".join(program.overrides))
        options = ("--python", folder / "bin/python", *(("--overrides", overrides) if program.overrides else ()))
        subprocess.run([uv, "pip", "install", "-q", *options, *requirements], check=True)
        stamp.write_text("\n".join([*requirements, *program.overrides]))
    return folder


def site_packages(environment: Path) -> Path:
    return next(environment.glob("lib/python3.*/site-packages"))


def git(*arguments: str) -> bytes:
    return subprocess.check_output(["git", "-C", ROOT, *arguments])


def holdfast_path(revision: str | None, parent: Path) -> Path:
    """The folder from which to import this git revision of Holdfast, or else the working tree."""
    tree = ROOT
    if revision:
        tree = parent / git("rev-parse", "--short", f"{revision}^{{commit}}").decode().strip()
        if not (tree / "build/links").exists():
            tree.mkdir(parents=True, exist_ok=True)
            subprocess.run(["tar", "-x", "-C", tree], input=git("archive", revision), check=True)
    subprocess.run(["make", "-s", "-C", tree, "links"], check=True)
    return tree / "build/links"


def copy_with_edits(edits: tuple[Edit, ...], environment: Path, folder: Path) -> None:
    """Copy the packages that have edits to `folder`, which stands for the user's clone of the program."""
    for package in {Path(edit.file).parts[0] for edit in edits}:
        shutil.copytree(site_packages(environment) / package, folder / package)
    for edit in edits:
        lines = (folder / edit.file).read_text().splitlines(keepends=True)
        span = edit.anchor.count("\n") + 1
        found = [number for number in range(len(lines)) if edit.anchor in "".join(lines[number : number + span])]
        assert len(found) == 1, f"{len(found)} lines of {edit.file} contain {edit.anchor!r}"
        (number,) = found
        indentation = lines[number].removesuffix(lines[number].lstrip())
        lines[number : number + edit.replaces] = [textwrap.indent(edit.lines, indentation) + "\n"]
        (folder / edit.file).write_text("".join(lines))
