"""The signature of Trainer agrees with TrainerConfig and its docstring, and wrong arguments give one-line errors."""

import dataclasses
import inspect
import re

import pytest
import torch
from torch import nn

from holdfast.proto.errors import ConfigError
from holdfast.runtime import Trainer
from holdfast.runtime.trainer.config import TrainerConfig

PARAMETERS = inspect.signature(Trainer).parameters


def arguments():
    return {
        "layers": [nn.Linear(2, 2)],
        "loss": nn.functional.mse_loss,
        "optimizer": lambda parameters: torch.optim.SGD(parameters, lr=0.1),
        "data": torch.utils.data.TensorDataset(torch.ones(8, 2), torch.ones(8, 2)),
        "microbatch_size": 2,
        "microbatches": 2,
    }


def test_the_signature_has_the_fields_and_defaults_of_the_configuration():
    fields = {field.name: field for field in dataclasses.fields(TrainerConfig)}
    assert {name for name, one in PARAMETERS.items() if one.kind is one.KEYWORD_ONLY} == fields.keys()
    for name, field in fields.items():
        default = field.default if field.default_factory is dataclasses.MISSING else field.default_factory()
        assert repr(PARAMETERS[name].default) == ("<required>" if default is dataclasses.MISSING else repr(default))


def test_the_docstring_describes_every_argument_in_order():
    section = inspect.getdoc(Trainer).partition("Args:")[2].partition("Raises:")[0]
    assert re.findall(r"^    \**(\w+): ", section, re.MULTILINE) == list(PARAMETERS)


@pytest.mark.parametrize("name", ["optimizer", "data", "microbatch_size", "loss"])
def test_a_missing_argument_is_a_one_line_error(name):
    with pytest.raises(ConfigError, match=rf"^Trainer: missing 1 required keyword-only argument: '{name}'$"):
        Trainer(**{key: value for key, value in arguments().items() if key != name})


@pytest.mark.parametrize("name", ["microbatchsize", "unknown"])
def test_an_unknown_argument_is_reported_before_a_missing_one(name):
    given = arguments()
    given[name] = given.pop("microbatch_size")
    with pytest.raises(ConfigError, match=rf"^Trainer: got an unexpected keyword argument '{name}'.*$"):
        Trainer(**given)
