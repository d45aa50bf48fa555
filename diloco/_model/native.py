"""Loads diloco._C, loudly. torch comes first: the module's libraries then resolve to the ones torch has loaded."""

from __future__ import annotations

import torch

try:
    from diloco import _C as _C
except ImportError as error:
    raise ImportError(
        f"the native part of diloco (diloco._C) could not be loaded: {error}. It has to be built for this Python and "
        f"this torch ({torch.__version__}): run `pip install .` in the checkout."
    ) from error


def _minor(version: str) -> str:
    return ".".join(version.split("+")[0].split(".")[:2])


if _minor(_C.TORCH_VERSION) != _minor(torch.__version__):
    raise ImportError(
        f"diloco was built for torch {_C.TORCH_VERSION} and this is torch {torch.__version__}; "
        "rebuild it with `pip install --force-reinstall --no-deps --no-cache-dir .`"
    )
