"""Where ZeRO-1 and 2 store the momentum of DeepSpeed's Muon. No I/O.

    group      | a a a a | b b b b | c c c c |
    masters    |    rank 0    |    rank 1    |
    momentum   rank 0: | a a a a | b b b b |     rank 1: | b b b b | c c c c |

Muon orthogonalizes complete matrices, so a rank has the momentum of every matrix that its partition touches. With an
offloaded optimizer, and under ZeRO-3, the momentum is partitioned like the masters.
"""

from collections.abc import Mapping
from typing import Any, Final

MOMENTUM: Final = "momentum_buffer"


def has_whole_matrices(hyper: Mapping[str, Any], config: Any) -> bool:
    """Whether a ZeRO-1 or 2 group has that layout. An elastic checkpoint has no `hyper`, so its config decides."""
    config = config if isinstance(config, dict) else {}
    zero = config.get("zero_optimization")
    zero = zero if isinstance(zero, dict) else {}
    is_offloaded = zero.get("cpu_offload") or (zero.get("offload_optimizer") or {}).get("device", "none") != "none"
    is_muon = hyper.get("use_muon") if hyper else str((config.get("optimizer") or {}).get("type")).lower() == "muon"
    return bool(is_muon and not is_offloaded)
