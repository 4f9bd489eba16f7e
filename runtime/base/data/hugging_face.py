"""Decides whether a streaming dataset of Hugging Face `datasets` can resume from its state_dict() exactly.

That state leaves out the samples that a stage has read but not yet yielded: the content of a shuffle buffer, and the
rest of an Arrow table that map() or filter() is working through. If a dataset's stages are not known to resume exactly,
it resumes from an anchor instead (anchors/).
"""

from typing import Any, Final

from .loaders import iterables_in

EXACT_STAGES: Final = (
    frozenset(("ArrowExamplesIterable", "SelectColumnsIterable")),
    frozenset(("ExamplesIterable", "SelectColumnsIterable", "MappedExamplesIterable", "FilteredExamplesIterable")),
)
"""A dataset resumes exactly if all of its stages are in one of these sets."""


def _has_class(thing: Any, module: str, name: str) -> bool:
    return any((kind.__module__, kind.__name__) == (f"datasets.{module}", name) for kind in type(thing).__mro__)


def _is_streaming(thing: Any) -> bool:
    return _has_class(thing, "iterable_dataset", "IterableDataset")


def is_table(thing: Any) -> bool:
    """Whether it is a `datasets.Dataset`."""
    return _has_class(thing, "arrow_dataset", "Dataset")


def streams_in(loader: Any) -> list[Any]:
    """Each `datasets.IterableDataset` that the loader is or holds."""
    return list({id(part): part for part in iterables_in(loader) if _is_streaming(part)}.values())


def inputs_of(stage: Any) -> list[Any]:
    """The stages that `stage` reads."""
    return [stage.ex_iterable] if hasattr(stage, "ex_iterable") else getattr(stage, "ex_iterables", [])


def stages_in(stage: Any) -> list[Any]:
    """The stage and all stages before it."""
    return [stage, *(found for source in inputs_of(stage) for found in stages_in(source))]


def is_batching(stage: Any) -> bool:
    """Whether the stage comes from batch()."""
    function = getattr(stage, "function", None)
    owner = getattr(function, "func", function)
    name: str = getattr(owner, "__name__", "")
    return name.startswith("_batch") and getattr(owner, "__module__", "").startswith("datasets.")


def generator_of(stage: Any) -> Any:
    """The user's function, if the stage comes from from_generator(); else None."""
    builder = getattr(getattr(stage, "generate_examples_fn", None), "__self__", None)
    return getattr(getattr(builder, "config", None), "generator", None)


def loses_samples(loader: Any) -> bool:
    """Whether it is or reads a `datasets.IterableDataset` whose state may not describe its position exactly."""
    return not all(map(_resumes_exactly, streams_in(loader)))


def _resumes_exactly(dataset: Any) -> bool:
    stages = set()
    stage = getattr(dataset, "_ex_iterable", dataset)
    while stage is not None:
        stages.add(type(stage).__name__)
        stage = getattr(stage, "ex_iterable", None)
    return any(stages <= exact for exact in EXACT_STAGES)


def forget_loaded_state(loader: Any) -> None:
    """Call after the first read. A dataset would otherwise start every later pass of the same epoch number there."""
    for dataset in streams_in(loader):
        dataset._starting_state_dict = None
