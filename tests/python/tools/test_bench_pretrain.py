"""`diloco bench pretrain` at a tiny size. No speed is asserted."""

from diloco._lab.bench import pretrain
from diloco._lab.bench.all import PARTS
from diloco._model.native import _C


def test_every_promised_row_is_measured():
    layer = [(32, 96), (96, 32)]
    rows = [row for suffix in ("", "_small") for row in pretrain.merge_rows("a toy", layer, 1, suffix)]
    rows += pretrain.sync_rows((64, 32), 8 * layer, 0.01, 1)
    assert tuple(row.name for row in rows) == next(part.rows for part in PARTS if part.verb == "pretrain")
    assert all(row.yardstick > 0 for row in rows)


def test_the_baseline_has_the_operations_that_the_syncer_counts():
    specs = [(f"w{i}", list(shape), "float32", []) for i, shape in enumerate(pretrain.LLAMA_LAYER)]
    iso, mean = (_C.fragment_loads(specs, {"merge": rule, "num_fragments": "1"})[0][2] for rule in ("iso", "mean"))
    assert iso - mean == pretrain.operations(pretrain.LLAMA_LAYER)
