"""The recorded results, and the manual's table of them."""

import json
import re
from dataclasses import asdict, dataclass

from programs.compare import TRUE_FOR_ALL, unmatched
from programs.jobs import STOPS
from programs.program import HERE, ROOT, Program, load, names

RESULTS = HERE / "results"
PAGE = ROOT / "docs/reference/programs.md"
TABLE = re.compile(r"(?<=<!-- programs -->\n).*?(?=<!-- /programs -->)", re.S)
HEADER = """\
| program | installed with | job | ranks | lines changed | weights | kept files | warnings | false alarms |
|---|---|---|--:|--:|---|---|--:|--:|
"""


@dataclass(frozen=True, kw_only=True)
class Result:
    """What one run of a row has shown."""

    version: str
    libraries: dict[str, str]
    failure: str
    other_tensors: int
    other_files: list[str]
    warnings: list[str]

    @property
    def is_silently_wrong(self) -> bool:
        return bool(self.other_tensors) and not any("NOT exact" in warning for warning in self.warnings)

    def false_alarms(self, program: Program) -> list[str]:
        return unmatched(self.warnings, (*TRUE_FOR_ALL, *program.true_warnings))

    def is_expected(self, program: Program) -> bool:
        """Other weights pass only if Holdfast has reported them, and the row expects that report."""
        new_faults = unmatched([*self.false_alarms(program), *self.other_files], program.known_faults)
        return self.failure == (STOPS if program.stops else "") and not (self.is_silently_wrong or new_faults)


def line(name: str, result: Result) -> str:
    program = load(name)
    difference = "differ silently" if result.is_silently_wrong else "differ, as reported"
    weights = difference if result.other_tensors else "identical"
    files = f"{len(result.other_files)} differ" if result.other_files else "the same"
    cells = (
        f"{program.title} {result.version}".strip(),
        ", ".join(f"{library} {version}" for library, version in result.libraries.items()),
        program.job,
        program.ranks,
        sum(edit.lines.count("\n") + 1 for edit in program.edits),
        *((f"the job {result.failure}", "") if result.failure else (weights, files)),
        len(result.warnings),
        len(result.false_alarms(program)),
    )
    return f"| {' | '.join(map(str, cells))} |\n"


def recorded() -> dict[str, Result]:
    files = [RESULTS / f"{name}.json" for name in names()]
    return {file.stem: Result(**json.loads(file.read_text())) for file in files if file.exists()}


def render(results: dict[str, Result]) -> str:
    return HEADER + "".join(line(name, result) for name, result in results.items())


def record(name: str, result: Result) -> None:
    RESULTS.mkdir(exist_ok=True)
    (RESULTS / f"{name}.json").write_text(json.dumps(asdict(result), indent=2) + "\n")
    PAGE.write_text(TABLE.sub(lambda _: render(recorded()), PAGE.read_text()))
