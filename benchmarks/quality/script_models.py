"""The scripts' networks, and their losses on a batch of rows. Hugging Face's libraries are imported on first use."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.quality.script_data import Data

DPO_BETA = 0.1
SIDE = 14  # of an image, in pixels


def pretrained(base: str, data: Data, labels: int = 0, **lora: Any) -> nn.Module:
    """Loads a language model, or with `labels` a classifier with a new head. `lora` are the options of its adapters."""
    import peft
    import transformers

    transformers.logging.set_verbosity_error()
    transformers.logging.disable_progress_bar()
    if labels:
        kind, options = "AutoModelForSequenceClassification", {"num_labels": labels, "ignore_mismatched_sizes": True}
    else:
        kind, options = "AutoModelForCausalLM", {"use_cache": False}
    net = getattr(transformers, kind).from_pretrained(base, dtype=torch.float32, **options)
    for table in {layer.weight for layer in (net.get_input_embeddings(), net.get_output_embeddings()) if layer}:
        table.data = table.data[data.vocabulary]
    adapted: nn.Module = peft.get_peft_model(net, peft.LoraConfig(**lora)) if lora else net
    return adapted.eval()


def llama(data: Data) -> nn.Module:
    from transformers import LlamaConfig, LlamaForCausalLM

    assert data.vocabulary is not None
    shape = {"hidden_size": 96, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 3}
    net: nn.Module = LlamaForCausalLM(LlamaConfig(vocab_size=len(data.vocabulary), use_cache=False, **shape))
    return net


class Lstm(nn.Module):
    def __init__(self, _: Data) -> None:
        super().__init__()
        self.embed = nn.Embedding(128, 32)
        self.rnn = nn.LSTM(32, 128, batch_first=True)
        self.decoder = nn.Linear(128, 128)

    def forward(self, tokens: Tensor) -> Any:
        return self.decoder(self.rnn(self.embed(tokens))[0])


def convnet(_: Data) -> nn.Module:
    layers: list[nn.Module] = [nn.Unflatten(1, (1, SIDE, SIDE))]
    for inputs, outputs, stride in (1, 16, 1), (16, 32, 2), (32, 64, 2):
        layers += [nn.Conv2d(inputs, outputs, 3, stride, 1, bias=False), nn.GroupNorm(4, outputs), nn.ReLU()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Linear(1024, 10))


def denoiser(_: Data) -> nn.Module:
    pixels, width = SIDE * SIDE, 320
    return nn.Sequential(
        nn.Linear(pixels + 1, width), nn.SiLU(), nn.Linear(width, width), nn.SiLU(), nn.Linear(width, pixels)
    )


def _logits(net: nn.Module, rows: Tensor) -> Tensor:
    output = net(rows[:, :-1])
    logits: Tensor = getattr(output, "logits", output)
    return logits.float()


def next_token(net: nn.Module, rows: Tensor, reduction: str = "mean") -> Tensor:
    return F.cross_entropy(_logits(net, rows).flatten(0, 1), rows[:, 1:].flatten(), reduction=reduction)


def classification(net: nn.Module, rows: Tensor) -> Tensor:
    return F.cross_entropy(_logits(net, rows), rows[:, -1].long())


def dpo(net: Any, pairs: Tensor) -> Tensor:
    """The reference is the model without its adapters."""

    def margins() -> Tensor:
        return next_token(net, pairs.flatten(0, 1), "none").view(len(pairs), 2, -1).sum(2).diff()

    with torch.no_grad(), net.disable_adapter():
        reference = margins()
    return -F.logsigmoid(DPO_BETA * (margins() - reference)).mean()


def flow_matching(net: nn.Module, rows: Tensor) -> Tensor:
    """The batch seeds its own noise, so every method meets the same noise on the held-out rows."""
    pixels, generator = rows[:, :-1], torch.Generator().manual_seed(int(rows.sum().abs() * 1000))
    time, noise = torch.rand(len(rows), 1, generator=generator), torch.randn(pixels.shape, generator=generator)
    return F.mse_loss(net(torch.cat([(1 - time) * pixels + time * noise, time], 1)), noise - pixels)
