"""Rewrite the generated parts of the API and command-line references, which are committed so that a checkout has them.

Run it on the working tree: `make links && PYTHONPATH=build/links .venv/bin/python docs/generate.py`.
"""

import contextlib
import io
import os
import re
import textwrap
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import griffe

import holdfast
from holdfast.ckpt.cli.app import VERBS
from holdfast.ckpt.cli.targets import TO
from holdfast.launcher import cli

PAGES = [Path(__file__).parent / "reference" / name for name in ("api.md", "cli.md")]
GENERATED = re.compile(r"<!-- generated: (\S+) -->\n.*?<!-- end -->", re.DOTALL)
SECTION = re.compile(r"^([A-Z]\w+):\n((?:    .*\n|\n)+)", re.MULTILINE)
"""A section of a Google-style docstring: its title and its indented body."""
INTERNAL = {"Effect", "again", "CUT_SHORT", "refusal_for", "ignoring_faults"}
WIDTH = 100
OPTION = re.compile(r"^  -.*\n(?: {3,}.*\n)*", re.MULTILINE)
"""An option with its help."""
TORCHRUNS_OPTIONS = re.compile(r"^other torchrun options:\n(?: .*\n)+\n", re.MULTILINE)


def help_section(*command: str) -> str:
    """Return a Markdown section with the output of `holdfast COMMAND --help`."""
    title = " ".join(["holdfast", *command])
    output = io.StringIO()
    with (
        mock.patch.dict(os.environ, COLUMNS=str(WIDTH)),
        contextlib.redirect_stdout(output),
        contextlib.suppress(SystemExit),
    ):
        cli.main([*command, "--help"])
    assert output.getvalue().startswith("usage:"), f"`{title} --help` printed no usage text"
    return f"{'###' if len(command) > 1 else '##'} {title}\n\n```text\n{output.getvalue().rstrip()}\n```"


def command_reference() -> Iterator[str]:
    """Yield the help of every command and `holdfast ckpt` verb, without torchrun's options and repeated ones."""
    described: set[tuple[str, ...]] = set()

    def unless_described(option: re.Match[str]) -> str:
        words = tuple(option[0].split())
        is_repeated = words in described
        described.add(words)
        return "" if is_repeated else option[0]

    yield help_section()
    for command in cli.COMMANDS:
        verbs = [(command, verb) for verb in VERBS] if command == "ckpt" else []
        verbs += [(command, "script")] if command == "bench" else []
        for words in ((command,), *verbs):
            text = OPTION.sub(unless_described, TORCHRUNS_OPTIONS.sub("", help_section(*words)))
            if words[-1] != "convert":
                text = text.replace(TO, "targets of --to: see holdfast ckpt convert")
            yield re.sub(r"\n.*:\n(?=\n|```)", "", text)  # the title of a group that is now empty


def parsed(module: str) -> griffe.Module | None:
    """Parse one module of Holdfast, or return None if there is no such module."""
    package, _, last = module.rpartition(".")
    for folder in holdfast.__path__:
        base = Path(folder, *module.split(".")[1:])
        for path in (base / "__init__.py", base.with_suffix(".py")):
            if path.is_file():
                parent = parsed(package) if package else None
                return griffe.visit(last, path, path.read_text(encoding="utf-8"), parent=parent)
    return None


def definition(name: str) -> griffe.Object:
    """Find a public name in the source. Importing it would need Ray and every framework."""
    if (module := parsed(name)) is not None:
        return module
    package, _, last = name.rpartition(".")
    member = parsed(package).members[last]
    return definition(member.target_path) if member.is_alias else member


def section_text(section: re.Match[str]) -> str:
    """Return a docstring's section as Markdown."""
    body = textwrap.dedent(section[2])
    if section[1] in ("Args", "Attributes", "Raises"):
        body = re.sub(r"^([*\w.]+):", r"- `\1`:", body, flags=re.MULTILINE)
    return f"**{section[1]}:**\n\n{body}"


def signature(name: str, function: griffe.Function) -> str:
    """Return a code block with the function's signature, with a line for each parameter if it is long."""
    stars = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}
    parts: list[str] = []
    for parameter in function.parameters:
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind is griffe.ParameterKind.keyword_only and not any(part[0] == "*" for part in parts):
            parts.append("*")
        parts.append(f"{stars.get(parameter.kind, '')}{parameter.name}: {parameter.annotation}")
        if parameter.default is not None and parameter.kind not in stars:
            parts[-1] += f" = {parameter.default}"
    result = "" if function.name == "__init__" else f" -> {function.returns}"
    text = f"{name}({', '.join(parts)}){result}"
    if len(text) > WIDTH:
        text = "\n".join([f"{name}(", *(f"    {part}," for part in parts), f"){result}"])
    return f"```text\n{text}\n```"


def api_reference(name: str, item: griffe.Object, level: int = 3) -> Iterator[str]:
    """Yield the paragraphs that describe an object and its public members."""
    yield f"{'#' * level} {name}"
    if item.is_function:
        yield signature(item.name, item)
    elif item.is_attribute and item.annotation:
        has_default = item.value is not None and "class-attribute" in item.labels
        yield f"`{item.annotation} = {item.value}`" if has_default else f"`{item.annotation}`"
    elif item.is_class:
        if bases := [f"`{base}`" for base in item.bases]:
            yield f"A subclass of {' and '.join(bases)}."
        if "__init__" in item.members:
            yield signature(item.name, item["__init__"])
    for part in (item, item.members.get("__init__")):
        if part is not None and part.docstring:
            yield SECTION.sub(section_text, part.docstring.value + "\n").rstrip()
    if item.is_function:
        return
    for key, member in item.members.items():
        if key.startswith("_") or key in INTERNAL or member.is_alias:
            continue
        if member.docstring or (item.is_class and member.is_attribute and member.annotation):
            yield from api_reference(key if item.is_module else f"{item.name}.{key}", member, level + 1)


def filled(page: str) -> str:
    """Return the text of a page with its generated parts up to date."""

    def generate(marker: re.Match[str]) -> str:
        name = marker[1]
        paragraphs = command_reference() if name == "commands" else api_reference(name, definition(name))
        return "\n\n".join([f"<!-- generated: {name} -->", *paragraphs, "<!-- end -->"])

    return GENERATED.sub(generate, page)


if __name__ == "__main__":
    for path in PAGES:
        path.write_text(filled(path.read_text(encoding="utf-8")), encoding="utf-8")
