"""Generates scripts that keep undeclared state in a global, a function's local or an attribute.

The state reaches the weights only in every tenth step, so a comparison of the repeated steps does not see its loss.
"""

import json
import textwrap
from dataclasses import dataclass

from support import jobs

STEPS = 40
KILLED_IN = 14
STOPPED_IN = 25
PLACES = ("global", "local", "attribute")


@dataclass(frozen=True)
class Kind:
    """`X` stands for the place. `read` is a number. It `stops` the job if Holdfast cannot restore it."""

    first: str
    update: str
    read: str
    stops: bool = False


KINDS = {
    "int": Kind("0", "X += step", "X"),
    "best_score": Kind("float('inf')", "if step % 10 == 4:\n    X = min(X, step + score)", "X"),
    "late_number": Kind("1.0", "if step == 12:\n    X = 3.0", "X"),
    "numpy_scalar": Kind("np.float32(0)", "X = X * np.float32(0.9) + np.float32(score)", "X"),
    "string": Kind("'warm'", "if step == 11:\n    X = 'cooling'", "len(X)"),
    "none_then_tensor": Kind("None", "X = out.detach().mean() + (0 if X is None else X / 2)", "X"),
    "tensor_in_place": Kind("torch.zeros(3)", "X.add_(score)", "X.sum()"),
    "tensor_through_data": Kind("torch.zeros(9000)", "X.data.add_(score / 9000)", "X.sum()"),
    "tensor_with_graph": Kind("torch.zeros(8, 1)", "X = X.detach() / 2 + out", "X.sum()"),
    "array": Kind("np.zeros(50_000)", "X[step * 7] = score", "X.sum()"),
    "list": Kind("[]", "X.append(score)", "sum(X)"),
    "long_list": Kind("[]", "X.extend([score] * 30)", "sum(X) / 30"),
    "list_of_tensors": Kind("[]", "X.append(loss.detach())", "sum(X)"),
    "list_of_records": Kind("[]", "X.append(Record(step, score))", "sum(one.score for one in X)"),
    "tuple": Kind("(0, 0.0)", "X = (X[0] + 1, X[1] + score)", "sum(X)"),
    "dict": Kind("{'rate': 1, 'sums': {'loss': 0.0}}", "X['sums']['loss'] += score", "X['sums']['loss']"),
    "defaultdict": Kind("collections.defaultdict(list)", "X[step % 3].append(score)", "sum(X[0])"),
    "counter": Kind("collections.Counter()", "X.update(range(step * 5))", "X[1]"),
    "deque": Kind("collections.deque(maxlen=80)", "X.extend([score] * 4)", "sum(X)"),
    "set": Kind("set()", "X.add(step)", "len(X)"),
    "random": Kind("random.Random(0)", "X.random()", "X.random()"),
    "numpy_generator": Kind("np.random.default_rng(0)", "X.random()", "X.random()"),
    "torch_generator": Kind(
        "torch.Generator().manual_seed(0)", "torch.rand(1, generator=X)", "X.get_state().sum() % 7"
    ),
    "count": Kind("itertools.count(5, 2)", "next(X)", "next(X)"),
    "scheduler": Kind("StepLR(torch.optim.SGD([torch.ones(1)], 1.0), 9)", "X.last_epoch += 1", "X.last_epoch"),
    "average": Kind("AveragedModel(model)", "X.update_parameters(model)", "X.module.weight.sum()"),
    "target_network": Kind("copy.deepcopy(model)", "if step == 12:\n    X = copy.deepcopy(model)", "X.weight.sum()"),
    "best_weights": Kind("None", "if step == 6:\n    X = copy.deepcopy(model.state_dict())", "X['bias'].sum()"),
    "alias_of_weights": Kind("None", "if step == 6:\n    X = model.state_dict()", "X['bias'].sum()"),
    "optimizer": Kind(
        "torch.optim.Adam([torch.ones(2, requires_grad=True)], 0.1)",
        "X.param_groups[0]['params'][0].grad = torch.full((2,), score)\nX.step()",
        "X.param_groups[0]['params'][0].sum()",
    ),
    "meter": Kind("Meter()", "X.add(score)", "X.total"),
    "renewed_meter": Kind("Meter()", "if step % 12 == 0:\n    X = Meter()\nX.add(score)", "X.total"),
    "declared": Kind("Declared()", "X.advance()", "X.doubled"),
    "namespace": Kind("argparse.Namespace(rate=1.0)", "X.rate *= 0.9", "X.rate"),
    "closure": Kind("summing()", "X(score)", "X(0)"),
    "class_attribute": Kind(
        "type('Shared', (Meter,), {'calls': 0, '__module__': __name__})", "X.calls += 1", "X.calls"
    ),
    "switch": Kind("False", "if step == 11:\n    X = True", "3 if X else 1"),
    "flag_of_weights": Kind("False", "if step >= 8 and not X:\n    model.bias.data.add_(0.5)\n    X = True", "1"),
    "chosen_function": Kind("halved", "if step == 11:\n    X = doubled", "X(1)"),
    "list_iterator": Kind("iter(list(range(200)))", "next(X)", "next(X)", stops=True),
    "generator_function": Kind("(number for number in range(200))", "next(X)", "next(X)", stops=True),
    "open_file": Kind("open(__file__)", "X.readline()", "len(X.readline())", stops=True),
    "late_module": Kind(
        "None", "if X is None and step >= 6:\n    X = copy.deepcopy(model)", "X.weight.sum()", stops=True
    ),
    "hook_of_a_counter": Kind("0", "X += 1\nif X == 3:\n    model.register_forward_hook(shifted)", "1", stops=True),
}

_SCRIPT = """\
import warnings; warnings.simplefilter('ignore')
import argparse, collections, copy, dataclasses, itertools, json, os, pathlib, random, signal, sys
import numpy as np, torch
from torch.optim.lr_scheduler import StepLR
from torch.optim.swa_utils import AveragedModel

Record = dataclasses.make_dataclass("Record", ["step", "score"])

class Meter:
    total = 0.0
    def add(self, value):
        self.total += value

class Declared:
    def __init__(self):
        self.count = self.doubled = 0
    def advance(self):
        self.load_state_dict({{"count": self.count + 1}})
    def state_dict(self):
        return {{"count": self.count}}
    def load_state_dict(self, state):
        self.count, self.doubled = state["count"], 2 * state["count"]

def summing():
    total = 0.0
    def add(value):
        nonlocal total
        total += value
        return total
    return add

def halved(value):
    return value / 2

def doubled(value):
    return value * 2

def shifted(module, inputs, output):
    return output + 0.1

def once(step, number, target):
    if step == number and "plain" not in sys.argv and not os.path.exists(f"at {{step}}"):
        pathlib.Path(f"at {{step}}").touch()
        target()

def stop():
    os.kill(int(pathlib.Path("agent").read_text()), signal.SIGTERM)
    __import__("time").sleep(0.5)

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.02)
holder = Meter()
{outer}
def train():
{inner}
    steps = range({steps}) if "plain" in sys.argv else __import__("holdfast").protect(model, optimizer).steps({steps})
    for step in steps:
        once(step, {killed}, lambda: os.kill(os.getpid(), signal.SIGKILL))
        once(step, {stopped}, stop)
        x = torch.randn(8, 4)
        out = model(x)
        loss = (out - x.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        score = loss.item()
{updates}
        if step % 10 == 9:
            for value in [{reads}]:
                model.weight.data.add_(torch.tensor(float(value)).sin() / 100)
    pathlib.Path("result").write_text(json.dumps([model.weight.tolist(), [float(value) for value in [{reads}]]]))

train()
"""


def script(planted):
    """The source of a script with these (kind, place) pairs."""
    outer, inner, updates, reads = [], ["pass"], [], []
    for name, place in planted:
        kind = KINDS[name]
        variable = f"holder.{name}" if place == "attribute" else f"{place}_{name}"
        (inner if place == "local" else outer).append(f"{variable} = {kind.first}")
        inner[:0] = [f"global {variable}"] * (place == "global")
        updates.append(kind.update.replace("X", variable))
        reads.append(kind.read.replace("X", variable))
    return _SCRIPT.format(
        outer="\n".join(outer),
        inner=textwrap.indent("\n".join(inner), " " * 4),
        updates=textwrap.indent("\n".join(updates), " " * 8),
        reads=", ".join(f"({read})" for read in reads),
        steps=STEPS,
        killed=KILLED_IN,
        stopped=STOPPED_IN,
    )


def plain_result(folder, source):
    """What the script computes in plain PyTorch."""
    folder.mkdir(parents=True)
    (folder / "train.py").write_text(source)
    jobs.reference(folder, folder / "train.py", "plain")
    return json.loads((folder / "result").read_text())


def launches(folder, source, *, kills=True, options=()):
    """Launch it again while it exits with 75. Returns the launches, and the result or None."""
    folder.mkdir(parents=True, exist_ok=True)
    (folder / "train.py").write_text(source)
    if not kills:
        (folder / f"at {KILLED_IN}").touch()
    options = ("--experiment", "experiment", *options)
    ended = [jobs.job(folder, 1, folder / "train.py", options=options, pid_file="agent")]
    while ended[-1].code == 75 and len(ended) < 3:
        ended.append(jobs.job(folder, 1, folder / "train.py", options=options, pid_file="agent"))
    result = folder / "result"
    return ended, json.loads(result.read_text()) if result.exists() else None
