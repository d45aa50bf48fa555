"""The isotropic merge of a GPU, whose products have 16 bits, against that of the CPU, on the matrices of a 1 B Llama.

Without a GPU, the same path runs on the CPU with small matrices.
"""

import pytest
import torch

import diloco

pytestmark = pytest.mark.timeout(300)

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
SHRINK = 1 if DEVICE == "cuda" else 32
SHAPES = {"k_proj": (512, 2048), "up_proj": (8192, 2048), "down_proj": (2048, 8192), "embed_tokens": (128_256, 2048)}


def change_of(rows, columns, decay):
    """Its singular values fall as a power of their rank, and some of its rows are far longer than others."""
    torch.manual_seed(0)
    rank = min(rows, columns)
    values = torch.arange(1, rank + 1, device=DEVICE) ** -decay
    change = (torch.randn(rows, rank, device=DEVICE) * values) @ torch.randn(rank, columns, device=DEVICE)
    change *= torch.randn(rows, 1, device=DEVICE).exp()
    return (1e-4 * change / change.std()).cpu()


def merged(name, change, device):
    weight = torch.zeros_like(change, requires_grad=True)
    settings = {"fit": False, "num_fragments": 1, "wire_dtype": "f32", "downlink_dtype": "f32", "shutdown_s": 0.1}
    with (
        diloco.Syncer(merge_device=device, **settings) as syncer,
        diloco.Learner({name: weight}, syncer.endpoint) as learner,
    ):
        weight.data += change
        learner.step(1)
        learner.close(finish=True)
        if device:
            assert syncer.status()["merge_device"]["merges"] > 0 == syncer.status()["merge_device"]["fallbacks"]
        return syncer.weights()[name].double()


@pytest.mark.parametrize("decay", [0.0, 0.5, 1.0])
@pytest.mark.parametrize("name", SHAPES)
def test_the_device_merges_as_the_host_does(name, decay):
    change = change_of(*(size // SHRINK for size in SHAPES[name]), decay)
    found, wanted = (merged(f"{name}.weight", change, device) for device in (DEVICE, None))
    error = float((found - wanted).norm() / wanted.norm())
    print(f"{name}, decay {decay}: the relative difference is {error:.2g}")
    assert error < 0.02
    assert torch.cosine_similarity(wanted.flatten(), change.flatten(), dim=0) < 0.99, "this merge was a plain mean"
