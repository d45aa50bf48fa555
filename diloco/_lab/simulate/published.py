"""Figures of the papers, to be printed beside ours. No model reads them.

Decoupled DiLoCo: arXiv 2604.21428. Streaming DiLoCo: arXiv 2501.18512. Eager updates: arXiv 2502.12996. Scaling
laws for DiLoCo: arXiv 2503.09799.
"""

from __future__ import annotations

DECOUPLED = "Decoupled DiLoCo, arXiv 2604.21428"
STREAMING = "Streaming DiLoCo, arXiv 2501.18512"
EAGER = "Eager updates, arXiv 2502.12996"
SCALING = "Scaling laws for DiLoCo, arXiv 2503.09799"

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
# Table 1b: percent of the time in which at least one learner trains.
TABLE_1B: dict[tuple[str, int], tuple[int, ...]] = {
    ("non_elastic", 1): (72, 57, 38, 27, 18),
    ("elastic", 1): (88, 81, 69, 59, 42),
    ("decoupled", 2): (100, 97, 96, 90, 80),
    ("decoupled", 4): (100, 100, 99, 99, 99),
    ("decoupled", 8): (100, 100, 100, 100, 99),
    ("decoupled", 16): (100, 100, 100, 100, 99),
}
UPTIME_LEARNERS = 4  # From so many on, it is at least 99 % at any size.
# Table 11: goodput in percent at 1.2 million chips by number of learners.
TABLE_11 = {2: 70, 4: 82, 8: 88, 16: 93}

# Section on heterogeneous learners: 4 of one kind and 4 that are 18 % slower, every step +-10 %. Goodput in percent.
HETERO = {"K = 8": 84, "K = 1": 100, "K = 1 + grace": 100}

# Section on scavenging: training time relative to 4 learners, by share of extra compute.
SCAVENGE_EXTRA = (0.0, 0.25, 0.5, 1.0, 3.0)
SCAVENGE = {"elastic": (1.00, 1.07, 1.09, 1.02, 0.80), "decoupled": (1.00, 0.90, 0.83, 0.75, 0.62)}

# Gbit/s for a compute utilisation of 50, 80, 90, 95, 99 %.
TARGETS = (0.50, 0.80, 0.90, 0.95, 0.99)
# Layers, parameters, seconds of a step.
MODELS = {"1B": (24, 1e9, 0.1), "10B": (48, 10e9, 0.8), "100B": (108, 100e9, 4.9)}
# Streaming DiLoCo, table 4; H = 100, fragments of 3 layers.
TABLE_4 = {
    "1B": {
        "data-parallel": (86.8, 152.6, 184.2, 222.3, 569.0),
        "DiLoCo": (1.4, 6.2, 13.3, 23.3, 86.8),
        "Streaming": (1.4, 5.2, 9.1, 16.0, 28.1),
        "Streaming, overlap": (1.4, 4.3, 6.2, 9.1, 11.0),
        "Streaming, overlap, FP4": (0.4, 0.9, 1.7, 2.0, 3.0),
    },
    "10B": {
        "data-parallel": (104.8, 222.3, 222.3, 268.3, 471.5),
        "DiLoCo": (1.7, 7.5, 16.0, 33.9, 104.8),
        "Streaming": (1.7, 5.2, 9.1, 13.3, 19.3),
        "Streaming, overlap": (1.7, 3.6, 5.2, 6.2, 7.5),
        "Streaming, overlap, FP4": (0.4, 0.9, 1.4, 1.4, 1.7),
    },
    "100B": {
        "data-parallel": (184.2, 323.8, 390.7, 390.7, 471.5),
        "DiLoCo": (3.0, 11.0, 23.3, 49.4, 184.2),
        "Streaming": (2.4, 6.2, 9.1, 11.0, 19.3),
        "Streaming, overlap": (1.7, 3.6, 4.3, 5.2, 5.2),
        "Streaming, overlap, FP4": (0.5, 0.9, 1.1, 1.1, 1.4),
    },
}
# Eager updates, table of bandwidths; FP4. The reductions have an outer step (H inner steps) to arrive, or an inner one.
TABLE_EAGER = {
    "1B": {
        "1 outer step, H = 30": (1.1, 2.0, 2.0, 2.0, 2.4),
        "1 outer step, H = 100": (0.1, 0.2, 0.2, 0.2, 0.2),
        "1 inner step, H = 30": (2.4, 3.6, 4.3, 4.3, 4.3),
    },
    "10B": {
        "1 outer step, H = 30": (0.7, 1.1, 1.4, 1.4, 1.4),
        "1 outer step, H = 100": (0.1, 0.2, 0.2, 0.3, 0.3),
        "1 inner step, H = 30": (1.4, 2.4, 2.4, 3.0, 3.0),
    },
    "100B": {
        "1 outer step, H = 30": (0.5, 0.8, 0.9, 0.9, 0.9),
        "1 outer step, H = 100": (0.2, 0.3, 0.3, 0.3, 0.4),
        "1 inner step, H = 30": (0.9, 1.7, 2.0, 2.0, 2.0),
    },
}
# Scaling laws, table of utilisation: DiLoCo with its H, or data-parallel (H = 0). 405B: Llama 3.1; 671B: DeepSeek-V3.
SCALING_MODELS = {"10B": (48, 10e9, 0.8), "405B": (126, 405e9, 26.0), "671B": (61, 671e9, 20.0)}
TABLE_SCALING = {
    ("10B", 0): (104.8, 184.2, 222.3, 222.3, 390.7),
    ("10B", 10): (16.0, 49.4, 86.8, 152.6, 222.3),
    ("10B", 50): (3.0, 11.0, 23.3, 41.0, 126.5),
    ("10B", 100): (1.4, 6.2, 13.3, 23.3, 86.8),
    ("10B", 300): (0.5, 2.0, 4.3, 9.1, 41.0),
    ("405B", 0): (126.5, 222.3, 268.3, 323.8, 323.8),
    ("405B", 100): (2.0, 7.5, 16.0, 33.9, 126.5),
    ("671B", 0): (323.8, 569.0, 686.6, 686.6, 1000.0),
    ("671B", 100): (4.3, 16.0, 41.0, 72.0, 268.3),
}
# Decoupled DiLoCo, section on bandwidth: 5 billion parameters in bf16, a step of 1 s, P = 24, tau = 2. Gbit/s.
DECOUPLED_GBIT, DATA_PARALLEL_GBIT = 1.7, 104.0
