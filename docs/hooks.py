"""MkDocs hooks: include the repository files that pages link to."""

import os
import posixpath
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files, InclusionLevel

DOCS = Path(__file__).resolve().parent
PARENT_LINK = re.compile(r"(?<=\]\()(\.\./[^)#\s]*)[^)\s]*")
"""The target of a link that starts with `../`. Group 1 is the path without its anchor."""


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
