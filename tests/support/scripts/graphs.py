"""Trains beside generated object graphs, changes a value in most of them, and prints what each holds at the end.

    graphs.py plain|loop|trainer|transformers SEED

A graph is a chain of links from a variable, the model or a callback to a value. All of its names contain its tag.
"""

import collections
import dataclasses
import enum
import functools
import json
import pathlib
import random
import sys
import types

import numpy as np
import torch

GRAPHS = 150
STEPS = 22
LAST_CHANGE = 15
"""The search after step 16 sees every change, and the kill comes after that."""
DEPTH = 8
"""That of the manual. A home, a value and a last bound method may each add one attribute to a chain."""
Phase = enum.Enum("Phase", "EARLY LATE")


@dataclasses.dataclass
class Cell:
    """Reads and writes the value at the end of a link."""

    get: object
    put: object
    delete: object = None


def attribute(thing, name):
    return Cell(
        lambda: getattr(thing, name, "absent"), functools.partial(setattr, thing, name), lambda: delattr(thing, name)
    )


def item(container, key):
    return Cell(lambda: container[key], functools.partial(container.__setitem__, key))


def new_class(tag, bases=(), **members):
    return type(f"Class_{tag}_{next(serials)}", bases, {"__module__": __name__, **members})


def instance(tag, value, **members):
    thing = new_class(tag, **members)()
    thing.part = value
    return thing, attribute(thing, "part")


def class_default(tag, value):
    thing = new_class(tag, part=value)()
    return thing, dataclasses.replace(attribute(thing, "part"), delete=None)


def class_attribute(tag, value):
    kind = new_class(tag, part=value)
    return kind(), attribute(kind, "part")


def namespace(tag, value):
    thing = types.SimpleNamespace(part=value)
    return thing, attribute(thing, "part")


def closure(tag, value):
    def get():
        return value

    def put(new):
        nonlocal value
        value = new

    return get, Cell(get, put)


def default_argument(tag, value):
    held = [value]
    return (lambda held=held: held), item(held, 0)


def bound_method(tag, value):
    thing, cell = instance(tag, value, method=lambda self: None)
    return thing.method, cell


def partial(tag, value):
    held = [value]
    return functools.partial(print, held), item(held, 0)


def contained(make, key):
    def link(tag, value):
        container = make(value)
        return container, item(container, key)

    return link


OBJECTS = {
    "attribute": instance,
    "slots": functools.partial(instance, __slots__=("part",)),
    "class default": class_default,
    "class attribute": class_attribute,
    "namespace": namespace,
    "closure": closure,
    "default argument": default_argument,
    "bound method": bound_method,
    "partial": partial,
}
CONTAINERS = {
    "list": contained(lambda value: [0, value], 1),
    "long list": contained(lambda value: [*range(100), value], 100),
    "dict": contained(lambda value: {"key": value}, "key"),
    "dict of numbers": contained(lambda value: {7: value}, 7),
    "deque": contained(lambda value: collections.deque([value]), 0),
}


def rebind(new):
    return lambda cell, step: cell.put(new(cell.get(), step))


def in_place(change):
    return lambda cell, step: change(cell.get(), step)


VALUES = {
    "counter": (lambda: 0, rebind(lambda old, step: old + 1)),
    "best": (lambda: float("inf"), rebind(lambda old, step: 1 / step)),
    "flag": (lambda: False, rebind(lambda old, step: True)),
    "text": (lambda: "", rebind(lambda old, step: old + "x")),
    "enum": (lambda: Phase.EARLY, rebind(lambda old, step: Phase.LATE)),
    "path": (lambda: pathlib.Path("a"), rebind(lambda old, step: old / "b")),
    "function": (lambda: len, rebind(lambda old, step: rebind)),
    "late tensor": (lambda: None, rebind(lambda old, step: torch.full((3,), float(step)))),
    "late object": (lambda: None, rebind(lambda old, step: types.SimpleNamespace(step=step))),
    "tensor": (lambda: torch.zeros(3), in_place(lambda value, step: value.data.add_(1))),
    "array": (lambda: np.zeros(3), in_place(lambda value, step: np.add(value, 1, out=value))),
    "log": (list, in_place(lambda value, step: value.append(step))),
    "set": (set, in_place(lambda value, step: value.add(step))),
    "bytes": (bytearray, in_place(lambda value, step: value.append(step))),
    "generator": (lambda: random.Random(0), in_place(lambda value, step: value.random())),
    "iterator": (lambda: iter(range(99)), in_place(lambda value, step: next(value))),
    "late attribute": (types.SimpleNamespace, in_place(lambda value, step: setattr(value, "late", step))),
    "deleted attribute": (
        lambda: types.SimpleNamespace(early=1),
        in_place(lambda value, step: vars(value).pop("early", None)),
    ),
}


def shown(value):
    if isinstance(value, random.Random):
        return value.random()
    if isinstance(value, set):
        return sorted(value)
    return next(value) if hasattr(value, "__next__") else getattr(value, "__name__", repr(value))


def build(tag, chance, homes):
    """Returns the description of a graph, the function that changes it, and the cells that show it."""
    kind = chance.choice(sorted(VALUES))
    make, change = VALUES[kind]
    value = make()
    shared = value if chance.random() < 0.2 else None
    links = []
    cell = None
    depth = chance.choice([0, 0, 1, 1, 2, 3, DEPTH - 3])
    while len([link for link in links if link in OBJECTS]) + links.count("bound method") < depth:
        names = [chance.choice(sorted(CONTAINERS))] * (chance.random() < 0.3) + [chance.choice(sorted(OBJECTS))]
        for name in names:
            value, inner = (CONTAINERS | OBJECTS)[name](tag, value)
            cell = cell or inner
            links.insert(0, name)
    places = [chance.choice(sorted(homes)) for _ in range(1 if shared is None else 2)]
    roots = [attribute(homes[place](), f"{tag}_{number}") for number, place in enumerate(places)]
    for root, held in zip(roots, (value, shared), strict=False):
        root.put(held)
    first = chance.randint(1, LAST_CHANGE)
    steps = chance.choice([(), (first,), (first,), range(first, STEPS)])
    cell = cell or roots[0]
    description = {"homes": places, "links": links, "value": kind, "changes": bool(steps)}
    return description, lambda step: step in steps and change(cell, step), [cell, *roots[1:]]


def generate(seed, homes):
    """The result is a generator, in whose frame no search looks, so that only the homes lead to the graphs."""
    chance = random.Random(seed)
    graphs = {f"g{number:03}": build(f"g{number:03}", chance, homes) for number in range(GRAPHS)}
    while (step := (yield)) is not None:
        for _, change, _ in graphs.values():
            change(step)
    for tag, (description, _, cells) in graphs.items():
        print(json.dumps({"tag": tag, **description, "holds": [shown(cell.get()) for cell in cells]}))
    yield


class Model(torch.nn.Linear):
    def forward(self, x):
        output = super().forward(x)
        return {"loss": output.square().mean()} if api == "transformers" else output


def new_layer():
    layer = new_class("layer", (torch.nn.Module,))()
    model.add_module(type(layer).__name__, layer)
    return layer


def new_callback():
    callbacks.append(new_class("callback", (transformers.TrainerCallback,) if api == "transformers" else ())())
    return callbacks[-1]


def train_in_own_loop():
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in holdfast.protect(model, optimizer).steps(until=STEPS):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        send(step + 1)


def train_with_trainer():
    data = torch.utils.data.TensorDataset(torch.ones(STEPS, 2), torch.ones(STEPS, 2))
    trainer = holdfast.Trainer(
        layers=[lambda: torch.nn.Linear(2, 2)],
        loss=torch.nn.functional.mse_loss,
        optimizer=torch.optim.AdamW,
        data=data,
        microbatch_size=1,
        microbatches=1,
    )
    for step in trainer.steps(until=STEPS):
        step.run()
        send(step.number)


def train_with_transformers():
    arguments = transformers.TrainingArguments(
        "out", max_steps=STEPS, use_cpu=True, disable_tqdm=True, report_to=[], save_strategy="no"
    )
    data = [{"x": torch.ones(2)}] * 400
    trainer = transformers.Trainer(model, arguments, train_dataset=data, callbacks=[*callbacks, Changes()])
    trainer.remove_callback(transformers.PrinterCallback)
    trainer.train()


api = sys.argv[1]
serials = iter(range(10**6))
model = Model(2, 2)
if api == "transformers":
    import transformers

    class Changes(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            send(state.global_step)

else:
    import holdfast
callbacks = []
send = generate(
    int(sys.argv[2]), {"script": lambda: sys.modules[__name__], "model": new_layer, "callback": new_callback}
).send
send(None)
if api == "plain":
    for number in range(STEPS):
        send(number + 1)
else:
    {"loop": train_in_own_loop, "trainer": train_with_trainer, "transformers": train_with_transformers}[api]()
send(None)
