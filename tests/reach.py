"""Lists the code that only the long tests execute. `make test` cannot find a bug in that code.

    make venv VENV=/tmp/marked
    /tmp/marked/bin/python tests/reach.py mark            # rewrites the Holdfast that is installed there
    make test VENV=/tmp/marked       &&  /tmp/marked/bin/python tests/reach.py keep short
    make test-long VENV=/tmp/marked  &&  /tmp/marked/bin/python tests/reach.py keep long
    /tmp/marked/bin/python tests/reach.py show short long

Each block of a function sets a byte in a file that all processes map. coverage.py is unsuitable: it saves its data at
exit, but Holdfast's processes are forks that get killed, and tracing would make the ranks miss their deadlines.
"""

import ast
import json
import sys
import sysconfig
from collections import defaultdict
from pathlib import Path

PACKAGES = Path(sysconfig.get_path("purelib"))
MARKS, BLOCKS = PACKAGES / "_reach.marks", PACKAGES / "_reach.json"
# Python's own mmap keeps a descriptor, and tests count those.
MAPPER = """import ctypes, os
_map = ctypes.CDLL(None).mmap
_map.restype, _map.argtypes = ctypes.c_void_p, [ctypes.c_void_p, ctypes.c_size_t, *[ctypes.c_int] * 3, ctypes.c_long]
_file = os.open({path!r}, os.O_RDWR)
_REACH = memoryview((ctypes.c_ubyte * {count}).from_address(_map(None, {count}, 3, 1, _file, 0))).cast("B")
os.close(_file)
"""


def marked(node: ast.AST, file: str, blocks: list[tuple[str, str, int]], function: str = "") -> None:
    """Insert a mark at the top of every block inside a function, and append (file, function, line) to `blocks`."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
        function = function or node.name
    for child in ast.iter_child_nodes(node):
        marked(child, file, blocks, function)
    # A mark inside an injected infinite loop would keep rank/hang_probe.py from proving that it never ends.
    for name in ("body", "orelse", "finalbody") if function and not isinstance(node, ast.ClassDef | ast.While) else ():
        if isinstance(body := getattr(node, name, None), list) and body:
            documented = isinstance(body[0], ast.Expr) and isinstance(body[0].value, ast.Constant)
            blocks.append((file, function, body[0].lineno))
            body.insert(documented, ast.parse(f"_REACH[{len(blocks) - 1}] = 1").body[0])


def mark() -> None:
    """Instrument the installed package in place."""
    blocks: list[tuple[str, str, int]] = []
    for path in sorted((PACKAGES / "holdfast").rglob("*.py")):
        if "from _reach import" in path.read_text():
            sys.exit(f"{PACKAGES / 'holdfast'} is marked already")
        tree, before = ast.parse(path.read_text()), len(blocks)
        if path.parent.name != "gen":
            marked(tree, str(path.relative_to(PACKAGES / "holdfast")), blocks)
        if len(blocks) > before:
            future = any(getattr(one, "module", "") == "__future__" for one in tree.body)
            tree.body.insert(bool(ast.get_docstring(tree)) + future, ast.parse("from _reach import _REACH").body[0])
            path.write_text(ast.unparse(tree))
    BLOCKS.write_text(json.dumps(blocks))
    MARKS.write_bytes(bytes(len(blocks)))
    (PACKAGES / "_reach.py").write_text(MAPPER.format(path=str(MARKS), count=len(blocks)))


def show(short: str, long: str) -> None:
    """Print the blocks that only the run `long` executed, and the totals of both runs."""
    blocks, only = json.loads(BLOCKS.read_text()), defaultdict(list)
    first, second = (MARKS.with_suffix(f".{name}").read_bytes() for name in (short, long))
    for (file, function, line), one, other in zip(blocks, first, second, strict=True):
        if other and not one:
            only[file, function].append(line)
    for (file, function), lines in only.items():
        print(f"{file} {function}: {' '.join(map(str, sorted(lines)))}")
    print(f"{len(blocks)} blocks; {short} runs {sum(first)}, and {long} {sum(map(len, only.values()))} more")


if __name__ == "__main__":
    match sys.argv[1:]:
        case ["mark"]:
            mark()
        case ["keep" | "show", *_] if not MARKS.exists():
            sys.exit(f"nothing is marked in {PACKAGES}: run `reach.py mark` with this interpreter first")
        case ["show", *names] if missing := [name for name in names if not MARKS.with_suffix(f".{name}").exists()]:
            sys.exit(f"no run is saved as {missing[0]}: run `reach.py keep {missing[0]}` after it")
        case ["keep", name]:
            MARKS.with_suffix(f".{name}").write_bytes(MARKS.read_bytes())
            with MARKS.open("r+b") as marks:  # do not truncate: a process may still have it mapped
                marks.write(bytes(MARKS.stat().st_size))
        case ["show", short, long]:
            show(short, long)
        case _:
            sys.exit(__doc__)
