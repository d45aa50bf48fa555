#!/usr/bin/env bash
# Builds with the CUDA kernels, for GPUs that need not be here, against whatever torch is installed; imports the module and asks
# the dispatcher for them. nvcc is the one on PATH, else one from pinned packages in an environment of its own. Without either the
# check is skipped and says so, or fails if CI=true. A kernel that spills registers fails it. It then runs the kernels' PTX in
# the interpreter of tests/cpp/ptx. Needs `make setup` to have run.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
python=$root/.venv/bin/python
build=build/cuda

if ! nvcc=$(command -v nvcc); then
  env=build/cuda-packages
  [ -x $env/bin/pip ] || "$(readlink -f "$python")" -m venv $env
  if ! $env/bin/pip install -q 'cuda-toolkit[nvcc,crt,nvvm,cccl]==13.0.3'; then
    why="no nvcc on PATH, and its packages cannot be installed"
    if [ "${CI:-}" = true ]; then echo "cuda: FAILED: $why"; exit 1; fi
    echo "cuda: SKIPPED: $why"
    exit 0
  fi
  nvcc=$(find "$root/$env" -path '*/bin/nvcc' | head -1)
fi
echo "cuda: $nvcc, $("$nvcc" --version | grep -o 'release [0-9.]*')"

cmake -S . -B $build -G Ninja -DPython3_EXECUTABLE="$python" -DDILOCO_USE_CUDA=ON -DDILOCO_BUILD_TESTS=ON \
  -DCMAKE_CUDA_COMPILER="$nvcc" -DCMAKE_CUDA_FLAGS="-Werror all-warnings -Xptxas --warn-on-spills,--warning-as-error" >/dev/null
cmake --build $build --parallel "$(nproc)" --target diloco_python >$build/log || { cat $build/log; exit 1; }
tail -n 1 $build/log | grep ' with CUDA kernels'
cmake --build $build --parallel "$(nproc)" --target diloco_check_ptx
rm -rf $build/package && mkdir -p $build/package
cp -r diloco $build/package/ && rm -f $build/package/diloco/_C*.so
cmake --install $build --component python --prefix $build/package >/dev/null
cd $build/package  # not the checkout, whose module has no CUDA kernels
PYTHONPATH=$PWD $python -m diloco --version | grep ' with CUDA kernels'
PYTHONPATH=$PWD $python - <<'CHECK'
import torch, diloco
from diloco import _C
assert _C.__file__.startswith(diloco.__path__[0]) and "build/cuda" in _C.__file__, _C.__file__
names = sorted(n for n in torch._C._dispatch_get_all_op_names() if n.startswith("diloco::"))
assert len(names) >= 7, names
for name in names:
    assert torch._C._dispatch_has_kernel_for_dispatch_key(name, "CUDA"), name
assert torch._C._dispatch_has_kernel_for_dispatch_key("_diloco::backend", "CUDA"), "learners would not find the kernels"
print(f"cuda: {len(names)} operators have CUDA kernels in {_C.__file__.split('/')[-1]}")
CHECK
