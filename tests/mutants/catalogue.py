"""All mutants, and the seed that last caught each one that names no test."""

import json
from pathlib import Path
from typing import Final

from tests.mutants.consensus import CONSENSUS
from tests.mutants.damage import DAMAGE
from tests.mutants.durability import DURABILITY
from tests.mutants.healing import HEALING
from tests.mutants.holders import HOLDERS
from tests.mutants.leases import LEASES
from tests.mutants.mutant import Mutant
from tests.mutants.replication import REPLICATION
from tests.mutants.restore import RESTORE
from tests.mutants.watches import WATCHES

__all__ = ["MUTANTS", "load_seeds", "save_seed"]

MUTANTS: Final[tuple[Mutant, ...]] = (
    CONSENSUS + DURABILITY + DAMAGE + HEALING + REPLICATION + LEASES + WATCHES + HOLDERS + RESTORE
)

_CAUGHT: Final = Path(__file__).with_name("caught.json")


def load_seeds() -> dict[str, int]:
    """Return the remembered seeds by mutant description."""
    return dict(json.loads(_CAUGHT.read_text()))


def save_seed(mutant: Mutant, seed: int) -> None:
    """Save a seed atomically, and drop the entries of mutants that no longer need one."""
    seeds = load_seeds() | {mutant.description: seed}
    kept = {one.description: seeds[one.description] for one in MUTANTS if one.description in seeds and not one.test}
    temporary = _CAUGHT.with_suffix(".tmp")
    temporary.write_text(json.dumps(kept, indent=2) + "\n")
    temporary.replace(_CAUGHT)
