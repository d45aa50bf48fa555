#!/usr/bin/env bash
# `make test-gpu`, on a machine with a GPU: builds with the CUDA kernels, runs every test that a device takes part in, with the CUDA
# ones among them, and the GPU benchmark. What is skipped elsewhere for want of a device is a failure here. It ends with a report.
# Arguments go to pytest.
set -euo pipefail
cd "$(dirname "$0")/.."
export DILOCO_BUILD_DIR=$PWD/build/gpu CMAKE_ARGS="${CMAKE_ARGS:-} -DDILOCO_USE_CUDA=ON" DILOCO_TEST_GPU=1
python=${PYTHON:-python3}
[ ! -x .venv/bin/python ] || python=.venv/bin/python
if ! why=$($python -c 'import torch
if not torch.cuda.is_available(): print(f"torch {torch.__version__} of this environment finds no CUDA device")'); then
  why="$python cannot import torch"
fi
if [ -n "$why" ]; then
  echo "make test-gpu: $why; expected a machine with a GPU and a torch for CUDA (PYTHON names its interpreter; remove .venv first)"
  exit 1
fi
tools/setup.sh test
cmake -S . -B "$DILOCO_BUILD_DIR" -DDILOCO_BUILD_TESTS=ON >/dev/null
cmake --build "$DILOCO_BUILD_DIR" --parallel "$(nproc)" --target diloco_mock_device
status=0
.venv/bin/python -m pytest -m device tests/python "$@" | tee build/gpu/device.log || status=1
.venv/bin/python -m pytest tests/gpu "$@" | tee build/gpu/nccl.log || status=1
.venv/bin/python benchmarks/python/gpu_kernels.py --json build/gpu/kernels.json | tee build/gpu/kernels.log || status=1
.venv/bin/python benchmarks/python/device_cost.py --device cuda | tee -a build/gpu/kernels.log || status=1
{
  .venv/bin/diloco --version
  .venv/bin/python -c 'import torch
print("torch", torch.__version__, "with CUDA", torch.version.cuda, "and NCCL", torch.cuda.nccl.version())
for index in range(torch.cuda.device_count()): print(torch.cuda.get_device_name(index), torch.cuda.get_device_capability(index))'
  grep -hE '^(FAILED|ERROR|SKIPPED|=+ .* in [0-9.]+s)' build/gpu/device.log build/gpu/nccl.log || true
  cat build/gpu/kernels.log
} >build/gpu/report.txt
printf '\nThe report, which is also in build/gpu/report.txt:\n\n'
cat build/gpu/report.txt
exit $status
