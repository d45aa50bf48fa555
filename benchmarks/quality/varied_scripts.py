"""Scripts with other architectures and optimizers than the panel has, which neither clip gradients nor warm up."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn

from benchmarks.quality import script_data, task
from benchmarks.quality import varied_models as models
from benchmarks.quality.script import ADAM, ADAMW, SGD, Net, Optimizer, Script
from benchmarks.quality.script_models import classification, next_token
from benchmarks.quality.varied_models import CLASSES, PIXELS

_PLAIN_SGD, _NESTEROV = partial(torch.optim.SGD, fused=True), partial(SGD, nesterov=True)
_IMAGES = Script("", script_data.images, models.resnet, classification, 0.1, 16, 480, 2048, 0, SGD, is_plain=True)
_TEXT = replace(
    _IMAGES, data=partial(script_data.characters, task.python_sources), loss=next_token, batch=8, held_out_rows=512
)


def _mlp(*sizes: int, **layers: type[nn.Module]) -> Net:
    return lambda _: models.mlp(*sizes, **layers)


def _script(like: Script, description: str, net: Net, optimizer: Optimizer, lr: float, **others: Any) -> Script:
    return replace(like, description=description, net=net, optimizer=optimizer, lr=lr, **others)


_GPT = partial(models.Transformer, norm_first=True, reads_text=True)
_DEEP = _mlp(PIXELS, *[96] * 4, CLASSES)
_HALVES = _mlp(PIXELS // 2, 64, 64, PIXELS // 2, between=nn.GELU)
VARIED = {
    "separable": _script(_IMAGES, "separable convolutions with batch norm, SGD", models.separable, SGD, 0.02),
    "resnet": _script(_IMAGES, "a ResNet, SGD with Nesterov's momentum", models.resnet, _NESTEROV, 0.05),
    "resnet-adam": _script(_IMAGES, "the same with AdamW", models.resnet, ADAMW, 0.008),
    "lenet": _script(_IMAGES, "convolutions without a norm, SGD", models.plain_convnet, SGD, 0.02),
    "lenet-adadelta": _script(_IMAGES, "the same with Adadelta", models.plain_convnet, torch.optim.Adadelta, 1.0),
    "mlp": _script(_IMAGES, "an MLP of five layers, SGD", _DEEP, SGD, 0.04),
    "mlp-plain": _script(_IMAGES, "the same without momentum", _DEEP, _PLAIN_SGD, 0.2),
    "mlp-muon": _script(_IMAGES, "the same with Muon", _DEEP, ADAMW, 0.008, muon=True),
    "mlp-norm": _script(
        _IMAGES, "an MLP with batch norm, SGD", _mlp(PIXELS, 128, 128, CLASSES, norm=nn.BatchNorm1d), SGD, 0.02
    ),
    "probe": _script(_IMAGES, "one linear layer, SGD", _mlp(PIXELS, CLASSES), SGD, 0.01),
    "experts": _script(_IMAGES, "a mixture of experts, NAdam", models.Experts, torch.optim.NAdam, 0.004),
    "vit": _script(_IMAGES, "a vision transformer, AdamW", partial(_GPT, reads_text=False), ADAMW, 0.002),
    "regression": _script(_IMAGES, "an MLP that completes images, SGD", _HALVES, SGD, 0.2, loss=models.lower_half),
    "regression-short": _script(_IMAGES, "the same in 64 steps", _HALVES, SGD, 0.2, loss=models.lower_half, steps=64),
    "autoencoder": _script(
        _IMAGES,
        "an autoencoder with tanh, Adam",
        _mlp(PIXELS, 96, 24, 96, PIXELS, between=nn.Tanh),
        ADAM,
        0.004,
        loss=models.reconstruction,
    ),
    "vae": _script(
        _IMAGES, "a variational autoencoder, Adam", models.variational, ADAM, 0.004, loss=models.evidence_bound
    ),
    "two-towers": _script(
        _IMAGES,
        "a contrastive model, Adagrad",
        models.two_towers,
        torch.optim.Adagrad,
        0.02,
        loss=models.matching_halves,
    ),
    "gpt-sgd": _script(_TEXT, "a transformer on characters, SGD", _GPT, SGD, 0.1),
    "post-norm": _script(_TEXT, "the same with the norms last, Adam", partial(_GPT, norm_first=False), ADAM, 0.004),
    "rnn": _script(_TEXT, "a plain RNN, SGD", partial(models.Recurrent, kind=nn.RNN), SGD, 0.2),
    "gru": _script(_TEXT, "a GRU, RMSprop", partial(models.Recurrent, kind=nn.GRU), torch.optim.RMSprop, 0.008),
    "tcn": _script(
        _TEXT, "causal convolutions with weight norm, Adamax", models.CausalConvolutions, torch.optim.Adamax, 0.016
    ),
}
