"""The isotropic merge of a GPU, whose products have 16 bits, on the matrices of a 1 B Llama."""

import pytest
import torch

import diloco

pytestmark = [pytest.mark.timeout(300), pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a GPU")]

DEVICE = "cuda"
SHAPES = {"k_proj": (512, 2048), "up_proj": (8192, 2048), "down_proj": (2048, 8192), "table": (128_256, 2048)}


def change_of(rows, columns, decay):
    """Its singular values fall as a power of their rank, and some of its rows are far longer than others."""
    torch.manual_seed(0)
    rank = min(rows, columns)
    values = torch.arange(1, rank + 1, device=DEVICE) ** -decay
    change = (torch.randn(rows, rank, device=DEVICE) * values) @ torch.randn(rank, columns, device=DEVICE)
    change *= torch.randn(rows, 1, device=DEVICE).exp()
    return (1e-4 * change / change.std()).cpu()


def merged(change, device):
    weight = torch.zeros_like(change, requires_grad=True)
    settings = {"fit": False, "num_fragments": 1, "wire_dtype": "f32", "downlink_dtype": "f32", "shutdown_s": 0.1}
    with (
        diloco.Syncer(merge_device=device, iso_floor=0, **settings) as syncer,
        diloco.Learner({"w": weight}, syncer.endpoint) as learner,
    ):
        weight.data += change
        learner.step(1)
        learner.close(finish=True)
        if device:
            assert syncer.status()["merge_device"]["merges"] > 0 == syncer.status()["merge_device"]["fallbacks"]
        return syncer.weights()["w"].double()


def iterated(change):
    """Returns the direction that five Newton-Schulz iterations give in f64."""
    if len(change) > change.shape[1]:
        return iterated(change.T).T
    flat = change.to(DEVICE, torch.float64)
    flat /= flat.norm()
    for _ in range(5):
        gram = flat @ flat.T
        flat = 3.4445 * flat + (-4.7750 * gram + 2.0315 * gram @ gram) @ flat
    return (flat / flat.norm()).cpu()


@pytest.mark.parametrize("decay", [0.0, 0.5, 1.0])
@pytest.mark.parametrize("name", SHAPES)
def test_16_bits_suffice_for_the_iterations_of_the_device(name, decay):
    change = change_of(*SHAPES[name], decay)
    found, of_host = merged(change, DEVICE), merged(change, None)
    error, apart = float((found / found.norm() - iterated(change)).norm()), (found - of_host).norm() / of_host.norm()
    print(f"{name}, decay {decay}: {error:.2g} from the iterations in f64, and {apart:.2g} from the CPU's merge")
    assert error < 0.02
    # The device leaves singular values between 0.68 and 1.21 of their level, and the CPU between 0.84 and 1.16.
    assert apart < 1 - 0.68 / 1.16
    assert torch.cosine_similarity(found.flatten(), change.flatten(), dim=0) < 0.99, "this merge was a plain mean"
