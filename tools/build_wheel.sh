#!/usr/bin/env bash
# `make wheel`: leaves a wheel in wheelhouse/ that has every library but those of torch and of the C and C++ run time.
#   PYTHON   interpreter whose torch the wheel is for (default: python3, or that of `make setup` if python3 has no torch)
set -euo pipefail
cd "$(dirname "$0")/.."
python=${PYTHON:-python3}
if [ -z "${PYTHON:-}" ] && ! python3 -c 'import torch' 2>/dev/null; then
  tools/setup.sh
  python=$PWD/.venv/bin/python
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
quietly() { "$@" >>"$work/log" 2>&1 || { cat "$work/log"; exit 1; }; }

echo "wheel: building (the first time takes a few minutes)"
quietly "$python" -m pip install --target "$work/tools" auditwheel patchelf
rm -rf build/lib.* build/bdist.*  # setuptools would put what an earlier build left there into the wheel
quietly "$python" -m pip wheel -v --no-deps -w "$work/raw" .
rm -f wheelhouse/diloco-*.whl
# torch brings its own libraries; a second copy in the process would be another torch.
PYTHONPATH=$work/tools PATH=$work/tools/bin:$PATH quietly "$python" -m auditwheel repair \
  --exclude 'libtorch*' --exclude 'libc10*' -w wheelhouse "$work"/raw/diloco-*.whl
grep -om1 'diloco is built for .*' "$work/log"
stat -c 'wheel: %n, %s bytes' wheelhouse/diloco-*.whl
