"""`Order`: the samples of an epoch, or of a part of it, in the order in which they are read."""

from array import array
from dataclasses import dataclass, field
from typing import Dict, Iterator, List, Optional

from torchfs._datasets.order_lines import FileLines


@dataclass(frozen=True)
class Order:
    """The order of a sampler: indices into `files`, the lines of its dataset, and `hints` for the header."""

    files: List[Optional[str]] = field(repr=False)
    indices: array = field(repr=False)
    hints: Dict[str, int] = field(default_factory=dict)

    def lines(self) -> Iterator[str]:
        if isinstance(self.files, FileLines):
            return self.files.lines(self.indices)
        return (line for line in map(self.files.__getitem__, self.indices) if line is not None)
