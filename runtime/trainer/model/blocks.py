"""Finds the repeated blocks of a model. A pipeline can be cut before each call of a block and after the last one."""

from collections.abc import Callable, Iterator, Sequence

from torch import nn

from holdfast.ckpt.universal.model_names import unwrapped
from holdfast.proto.errors import ConfigError

SplitAt = Sequence[str | type[nn.Module]]
_Named = tuple[str, nn.Module]


def find_blocks(model: nn.Module, split_at: SplitAt | None = None) -> dict[str, nn.Module]:
    """Return the blocks by path: the modules that `split_at` names, or the members of the outermost module lists.

    Raises:
        ConfigError: The model has no such list, or `split_at` names something that the model does not have.
    """
    modules = dict(model.named_modules())
    paths = {id(module): path for path, module in modules.items()}
    if split_at is not None:
        found = [block for wanted in split_at for block in _named(model, wanted)]
    else:
        # A list of composite modules is preferred to a list of plain layers, such as a two-layer classifier head.
        tests: list[Callable[[list[nn.Module]], bool]] = [
            lambda members: sum(next(member.children(), None) is not None for member in members) >= 2,
            lambda members: len(members) >= 2,
            bool,
        ]
        found = next((blocks for test in tests if (blocks := list(_listed(model, test)))), [])
    if not found:
        raise ConfigError(
            f"cannot split {type(model).__name__}: it has no ModuleList or Sequential of blocks with parameters; name "
            "its blocks with split_at=[...], by path or by class"
        )
    by_path = {path: modules[path] for path in (_outside_compile(paths[id(block)]) for block in found)}
    for wrapper in (path.partition("._orig_mod")[0] for path in by_path if "_orig_mod" in path.split(".")):
        raise ConfigError(f"cannot split inside {wrapper}, which torch.compile() wraps: compile each block instead")
    return by_path


def _outside_compile(path: str) -> str:
    """The path of the torch.compile() wrapper around a block, if it has one."""
    outer = path.partition("._orig_mod")[0]
    return outer if unwrapped(outer) == unwrapped(path) else path


def _is_list(module: nn.Module) -> bool:
    numbered = isinstance(module, nn.ModuleDict) and all(map(str.isdigit, module.keys()))
    return numbered or isinstance(module, (nn.ModuleList, nn.Sequential))


def _members(container: nn.Module) -> list[nn.Module]:
    return [child for child in container.children() if next(child.parameters(), None) is not None]


def _callable_members(container: nn.Module) -> Iterator[nn.Module]:
    for member in _members(container):
        if type(member).forward is nn.Module.forward:  # a nested container: its members are what the model calls
            yield from _callable_members(member)
        else:
            yield member


def _listed(module: nn.Module, test: Callable[[list[nn.Module]], bool]) -> Iterator[nn.Module]:
    if _is_list(module) and test(_members(module)):
        yield from _callable_members(module)
    else:
        for child in module.children():
            yield from _listed(child, test)


def _named(model: nn.Module, wanted: str | type[nn.Module]) -> list[nn.Module]:
    if isinstance(wanted, type):
        found = [module for module in model.modules() if isinstance(module, wanted) and module is not model]
        if not found:
            raise ConfigError(f"split_at names the class {wanted.__name__}, but the model has no such submodule")
        return found
    module = next((module for path, module in model.named_modules() if wanted in (path, unwrapped(path))), None)
    if module is None or module is model:
        raise ConfigError(f"split_at names {wanted!r}, but the model has no such submodule")
    return list(_callable_members(module)) if _is_list(module) else [module]
