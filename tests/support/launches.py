"""Counts the operators that this thread calls, other than views and allocations. On a GPU, each launches a kernel."""

from torch.utils._python_dispatch import TorchDispatchMode


class Launches(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls):
        """Skipping it would import the compiler."""
        return False

    def __init__(self):
        super().__init__()
        self.operators = []

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        name = operator.name()
        if operator.namespace == "aten" and not (operator.is_view or "empty" in name or name.endswith("promote_types")):
            self.operators.append(name)
        return operator(*args, **kwargs or {})
