"""The values that Decoupled DiLoCo has published, to be printed beside ours. No model reads them."""

from __future__ import annotations

DECOUPLED = "Decoupled DiLoCo, arXiv 2604.21428"

# Table 1a: goodput in percent by number of chips; a chip is interrupted once a year.
CHIPS = (150_000, 300_000, 600_000, 1_200_000, 2_400_000)
TABLE_1A: dict[tuple[str, int], tuple[int, ...]] = {
    ("non_elastic", 1): (72, 57, 38, 27, 18),
    ("elastic", 1): (88, 80, 69, 58, 40),
    ("decoupled", 2): (94, 88, 80, 70, 54),
    ("decoupled", 4): (96, 93, 89, 82, 73),
    ("decoupled", 8): (98, 96, 94, 88, 80),
    ("decoupled", 16): (99, 98, 96, 93, 86),
}
