"""MkDocs hooks: generate the command-line reference, and include the repository files that pages link to."""

from __future__ import annotations

import contextlib
import io
import os
import posixpath
import re
from pathlib import Path
from unittest import mock

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files, InclusionLevel

from holdfast.ckpt.cli.app import VERBS
from holdfast.launcher import cli

DOCS = Path(__file__).resolve().parent
COMMANDS_MARKER = "<!-- commands -->"
PARENT_LINK = re.compile(r"(?<=\]\()(\.\./[^)#\s]*)[^)\s]*")
"""The target of a link that starts with `../`. Group 1 is the path without its anchor."""


def help_section(*command: str) -> str:
    """Return a Markdown section with the output of `holdfast COMMAND --help`."""
    title, output = " ".join(["holdfast", *command]), io.StringIO()
    with (
        mock.patch.dict(os.environ, COLUMNS="100"),
        contextlib.redirect_stdout(output),
        contextlib.suppress(SystemExit),
    ):
        cli.main([*command, "--help"])
    if not output.getvalue().startswith("usage:"):
        raise PluginError(f"`{title} --help` printed no usage text")
    return f"{'###' if len(command) > 1 else '##'} {title}\n\n```text\n{output.getvalue().rstrip()}\n```\n"


def command_reference() -> str:
    """Return the help of every command and of every `holdfast ckpt` verb."""
    sections = [help_section()]
    for command in cli.COMMANDS:
        sections.append(help_section(command))
        if command == "ckpt":
            sections += [help_section(command, verb) for verb in VERBS]
    return "\n".join(sections)


def copy_for(link: re.Match[str], page: File, config: MkDocsConfig, files: Files) -> str:
    """If a link leads out of docs/, add a plain-text copy of its target to the site and return a link to that.

    A folder becomes a list of its entries. A link to a missing file stays as it is, so that MkDocs reports it.
    """
    target = ((DOCS / page.src_uri).parent / link[1]).resolve()
    if target.is_relative_to(DOCS) or not target.is_relative_to(DOCS.parent) or not target.exists():
        return link[0]
    uri = f"repository/{target.relative_to(DOCS.parent)}" + ("" if target.suffix == ".png" else ".txt")
    if files.get_file_from_path(uri) is None:
        content = target.read_bytes() if target.is_file() else "\n".join(sorted(os.listdir(target)))
        files.append(File.generated(config, uri, content=content, inclusion=InclusionLevel.NOT_IN_NAV))
    return posixpath.relpath(uri, posixpath.dirname(page.src_uri) or ".")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Redirect links to examples and other files outside docs/, which the site would otherwise not contain."""
    for page in files.documentation_pages():
        text = page.content_string
        page.content_string = PARENT_LINK.sub(lambda link, page=page: copy_for(link, page, config, files), text)
    return files


def on_page_markdown(markdown: str, **_: object) -> str:
    """Fill in the command-line reference."""
    return markdown.replace(COMMANDS_MARKER, command_reference()) if COMMANDS_MARKER in markdown else markdown
