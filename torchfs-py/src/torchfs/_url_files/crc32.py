"""Joins the CRC-32 values of consecutive parts, so that threads can compute them. Python has that from 3.15 on."""

from __future__ import annotations

from functools import cache

# Polynomials over GF(2), as ZIP writes them: the highest bit is the coefficient of 1.
_ONE = 1 << 31
_MODULUS = 0xEDB88320


def combine(first: int, second: int, second_bytes: int) -> int:
    """The CRC-32 of two joined parts. Each byte of the second multiplies the value of the first by x^8."""
    for bit in range(second_bytes.bit_length()):
        if second_bytes >> bit & 1:
            first = _product(first, _factor(bit))
    return first ^ second


@cache
def _factor(bit: int) -> int:
    """That of 2^bit bytes."""
    return _product(_factor(bit - 1), _factor(bit - 1)) if bit else _ONE >> 8


def _product(left: int, right: int) -> int:
    product = 0
    while left:
        if left & _ONE:
            product ^= right
        left = left << 1 & 0xFFFFFFFF
        right = right >> 1 ^ (_MODULUS if right & 1 else 0)
    return product
