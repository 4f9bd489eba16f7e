"""Write a small corpus for pretrain.py without a download: python examples/corpus.py FOLDER.

Its sources come from Python itself: the standard library's functions (code), their docstrings (docs), and the language
reference (manual).
"""

import argparse
import ast
import json
import sysconfig
from pathlib import Path
from pydoc_data.topics import topics

FILES = 32
"""shuffle() reads ten files at once. A resume skips finished files only if there are many more."""
VALIDATION_EVERY = 20


def sources() -> dict[str, list[str]]:
    """The documents of each source."""
    modules = sorted(Path(sysconfig.get_path("stdlib")).glob("*.py"))
    nodes = (node for path in modules for node in ast.walk(ast.parse(path.read_bytes())))
    functions = [node for node in nodes if isinstance(node, ast.FunctionDef)]
    return {
        "code": [ast.unparse(function) for function in functions],
        "docs": [text for function in functions if (text := ast.get_docstring(function))],
        "manual": [paragraph for topic in topics.values() for paragraph in topic.split("\n\n")],
    }


def write(folder: Path, documents: list[str]) -> None:
    """Write one source, with a share of its documents held out. Raises FileExistsError if the folder exists."""
    lines = [json.dumps({"text": document}) + "\n" for document in dict.fromkeys(documents)]
    folder.mkdir(parents=True)
    (folder / "validation.jsonl").write_text("".join(lines[::VALIDATION_EVERY]))
    del lines[::VALIDATION_EVERY]
    for number in range(FILES):
        (folder / f"train-{number:02}.jsonl").write_text("".join(lines[number::FILES]))


def main() -> None:
    """Write all sources into a new folder."""
    parser = argparse.ArgumentParser(description="Write a small corpus for pretrain.py.")
    parser.add_argument("folder", type=Path, help="a folder that does not exist yet")
    folder = parser.parse_args().folder
    if folder.exists():
        parser.error(f"{folder} exists; pass a new folder")
    for name, documents in sources().items():
        write(folder / name, documents)


if __name__ == "__main__":
    main()
