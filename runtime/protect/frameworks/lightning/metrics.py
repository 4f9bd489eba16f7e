"""Values that a LightningModule accumulates over several steps: those of `self.log(on_epoch=True)`, and torchmetrics.

Schedulers, early stopping and the choice of the best checkpoint monitor them. That happens only when the epoch ends, so
recomputing a step does not reveal that one was reset.

A value with a `sync_dist_group`, and metrics beyond the limits, start over. The recovery names them.
"""

import builtins
import sys
from collections.abc import Mapping
from typing import Any, Final

import torch
from torch.utils import _pytree as pytree

from ...state.adapters import Implicit
from ...state.values import Packer, Unpacker

METRIC_BYTES: Final = 1 << 20
METRIC_TENSORS: Final = 256
"""Limits for all torchmetrics together, because some of them retain every prediction of the epoch."""


class EpochMetrics(Implicit):
    """The partial results of the training epoch, and the state of the module's torchmetrics."""

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._module = trainer, trainer.lightning_module
        self._results = trainer.fit_loop.epoch_loop._results
        kind = sys.modules["torchmetrics"].Metric  # Lightning imports it.
        self._metrics = {name: one for name, one in self._module.named_modules() if isinstance(one, kind)}

    def growth_bytes(self) -> int:
        """See Implicit."""
        return METRIC_BYTES if self._metrics else 0

    def essential(self) -> list[str]:
        """See Implicit. Metrics mostly feed logs."""
        return []

    def state_dict(self) -> dict[str, Any]:
        """The values that have been updated since their last reset. None stands for one that cannot be stored."""
        connector = self._trainer._logger_connector
        logged = {key: one for key, one in self._results.items() if one.meta.on_epoch and not one.has_reset}
        return {
            "logged": {key: self._packed_result(one) for key, one in logged.items()},
            "metrics": self._packed_metrics(),
            # Lightning resets the logged values in what it takes for the first batch of an epoch.
            "position": [connector._first_loop_iter, connector._current_fx],
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Restore the result of state_dict(), and discard what the sanity check and the hooks have added."""
        lost = self._load_metrics(state["metrics"])
        self._results.clear()
        for key, kept in state["logged"].items():
            if kept is not None and (kept["is_tensor"] or kept["meta"]["metric_attribute"] in self._metrics):
                self._results[key] = self._unpacked_result(kept)
            else:
                lost.append(f"the logged value {key}")
        connector, self.missing = self._trainer._logger_connector, lost
        connector._first_loop_iter, connector._current_fx = state["position"]

    def _packed_metrics(self) -> dict[str, Any]:
        packed = dict[str, Any]()
        bytes_left, tensors_left = METRIC_BYTES, METRIC_TENSORS
        for name, metric in self._metrics.items():
            if not metric._update_count:
                continue
            packed[name], values = None, _values_of(metric)
            if sum(len(one) if isinstance(one, list) else 1 for one in values.values()) > tensors_left:
                continue
            tensors = [one for one in pytree.tree_leaves(values) if isinstance(one, torch.Tensor)]
            if (size := sum(one.numel() * one.element_size() for one in tensors)) <= bytes_left:
                packed[name] = Packer().pack(values)
                bytes_left, tensors_left = bytes_left - size, tensors_left - len(tensors)
        return packed

    def _load_metrics(self, kept: Mapping[str, Any]) -> list[str]:
        """Returns descriptions of the metrics that cannot be restored."""
        unpacker = Unpacker()
        for name, metric in self._metrics.items():  # A wrapper precedes its parts, which its reset() includes.
            if kept.get(name) is not None:
                vars(metric).update(unpacker.unpack(kept[name], path=f"the metric {name}"), _computed=None)
            elif name not in kept and metric._update_count:
                metric.reset()
        lost = [name for name, one in kept.items() if one is None or name not in self._metrics]
        return [*unpacker.missing, *(f"the metric {name}" for name in lost)]

    @staticmethod
    def _packed_result(result: Any) -> dict[str, Any] | None:
        sync = result.meta.sync
        meta = {name: value for name, value in vars(result.meta).items() if value is not sync}
        reduce = meta.pop("reduce_fx")
        if sync.group is not None:
            return None
        return {
            "meta": meta,
            "reduce": [reduce.__name__, reduce in (min, max, sum)],
            "sync": {"_should": sync.should, "rank_zero_only": sync.rank_zero_only},
            "is_tensor": result.is_tensor,
            "values": Packer().pack(_values_of(result)),
        }

    def _unpacked_result(self, kept: Mapping[str, Any]) -> Any:
        """Lightning requires that the settings equal those of the next `self.log()` call."""
        classes, (reduce, is_builtin) = sys.modules[type(self._results).__module__], kept["reduce"]
        meta = classes._Metadata(**kept["meta"], reduce_fx=getattr(builtins if is_builtin else torch, reduce))
        meta.sync = classes._Sync(fn=self._trainer.strategy.reduce, **kept["sync"])
        result = classes._ResultMetric(meta, kept["is_tensor"])
        vars(result).update(Unpacker().unpack(kept["values"]))
        if not result.is_tensor:
            result.value = self._metrics[meta.metric_attribute]
        return result


def _values_of(metric: Any) -> dict[str, Any]:
    """The attributes that a metric's update() changes."""
    return {name: getattr(metric, name) for name in (*metric._defaults, "_update_count")}
