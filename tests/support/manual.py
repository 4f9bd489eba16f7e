"""The examples of the README and the manual.

A Python block with a `title` is a complete script, and a `console` block is a session that the tests run. Other Python
blocks are excerpts, and other commands need a cluster or the reader's files, so the tests only parse them.
"""

import re
import shlex
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [
    "README.md",
    "benchmarks/README.md",
    *sorted(str(page.relative_to(ROOT)) for page in ROOT.glob("docs/**/*.md")),
]
QUICKSTART = "docs/quickstart.md"
SAVING = {
    "finetune.py": "torch.save(model.state_dict(), 'weights.pt') if arguments.process_index == 0 else None",
    "train.py": "torch.save(model.state_dict(), 'weights.pt') if os.environ['RANK'] == '0' else None",
    "pipeline.py": "torch.save(weights, 'weights.pt') if (weights := trainer.state_dict()) else None",
}
PLAIN_LOOP = """\
batches = (batch for epoch in range(2) for batch in (loader.sampler.set_epoch(epoch), loader)[1])
for step, (x, y) in zip(range(30), batches):
"""


def text_of(page: str) -> str:
    return (ROOT / page).read_text(encoding="utf-8")


def python_blocks(page: str) -> list[tuple[str, str]]:
    """The file name and source of each Python block. An excerpt has an empty name."""
    return re.findall(r'^```python(?: title="(.+?)")?\n(.*?)^```', text_of(page), re.MULTILINE | re.DOTALL)


def scripts(page: str) -> dict[str, str]:
    """The complete scripts and other files of a page, and those of the quickstart."""
    text = text_of(QUICKSTART) + text_of(page)
    return dict(re.findall(r'^```\w+ title="(.+?)"\n(.*?)^```', text, re.MULTILINE | re.DOTALL))


def unprotected(name: str) -> str:
    """A script of the quickstart without protect()."""
    plain = scripts(QUICKSTART)[name].replace("run = holdfast.protect(model, optimizer)\n", "")
    return plain.replace("for step, (x, y) in run.batches(loader, until=30):\n", PLAIN_LOOP)


def session(page: str) -> list[tuple[str, str]]:
    """Each command of the `console` blocks, with the output that the page shows."""
    return re.findall(r"^\$ (.+)\n((?:(?!\$ |```).*\n)*)", text_of(page), re.MULTILINE)


def command_lines(page: str) -> list[list[str]]:
    """The arguments of every line that is a `holdfast` command, except in generated help text."""
    written = re.sub(r"<!-- generated: .*?<!-- end -->", "", text_of(page), flags=re.DOTALL)
    lines = re.findall(r"^ *(?:\$ |sudo |\w+=\S+ )*holdfast ([^|&\n]+)", written, re.MULTILINE)
    return [shlex.split(line, comments=True) for line in lines]


def recommended_command() -> list[str]:
    """The README's command, which ends with `--nproc-per-node 2 finetune.py`."""
    (command,) = re.findall(r"^holdfast run --experiment .*", text_of("README.md"), re.MULTILINE)
    return shlex.split(command)
