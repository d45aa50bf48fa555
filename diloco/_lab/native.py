"""Loads diloco._C_lab, the laboratory's extension, after the library's, which checks the version of torch."""

import diloco._model.native  # noqa: F401

# isort: split
from diloco import _C_lab as _C_lab
