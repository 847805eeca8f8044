"""The sizes at which the code changes its behaviour, read from its constants. Run as a program, it prints them."""

import math
import re
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SIZE_MIN, SIZE_MAX = 512, 16 << 20
CONSTANT = re.compile(r"\b\w*BYTES\w*(?:: \w+)? = ((?:\w+ \* )*\w+)(?: << (\d+))?;?$", re.MULTILINE)
UNITS = {"KIB": "1024", "MIB": "1048576"}


@cache
def size_constants():
    """A size is listed once for each constant that has it, so common ones are drawn more often."""
    sizes = []
    for path in [*ROOT.glob("torchfs-*/src/**/*.rs"), *ROOT.glob("torchfs-py/src/**/*.py")]:
        if "test" in str(path.relative_to(ROOT)):
            continue
        lines = "\n".join(line for line in path.read_text().splitlines() if "BYTES" in line)
        for product, shift in CONSTANT.findall(lines):
            factors = [UNITS.get(factor, factor).replace("_", "") for factor in product.split(" * ")]
            if all(map(str.isdigit, factors)):
                sizes.append(math.prod(map(int, factors)) << int(shift or 0))
    assert {4096, 64 << 10, 256 << 10, 4 << 20} <= set(sizes), "the constants were not found"
    return sorted(size for size in sizes if SIZE_MIN <= size <= SIZE_MAX)


def draw_range(random, size):
    """A range that begins at a multiple of a constant, ends there or crosses it, like those of tests/tests/bytes."""
    units = [unit for unit in size_constants() if unit <= size] or [1]

    def near(value):
        return max(0, value + random.choice([-1, 0, 1, random.randint(-value // 2, value // 2)]))

    unit = random.choice(units)
    boundary = random.choice([0, size, *[unit * random.randint(1, max(1, size // unit))] * 6])
    length = max(1, near(random.choice([1, *units])))
    before = random.choice([0, 1, length - 1, length, *[random.randint(0, length)] * 4])
    start = min(max(0, boundary - before), size - 1)
    return start, start + length


if __name__ == "__main__":
    print(*size_constants())
