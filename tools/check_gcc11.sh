#!/usr/bin/env bash
# Compiles the kernels with g++ 11, the oldest compiler that diloco supports, and checks the syntax of all other sources of the package
# with it. tools/check_old_system.sh builds and runs everything. Needs `make setup` to have run.
set -euo pipefail
cd "$(dirname "$0")/.."
tools/setup.sh system g++-11
build=build/gcc11
cmake -S . -B $build -G Ninja -DCMAKE_CXX_COMPILER=g++-11 -DPython3_EXECUTABLE="$PWD/.venv/bin/python" -DDILOCO_USE_CUDA=OFF >/dev/null
cmake --build $build --parallel "$(nproc)" --target diloco_kernels diloco_outer -- --quiet
cd $build
ninja -t commands diloco_python | grep -F ' -c ' | grep -vE 'diloco_(kernels|outer|base)\.dir' >commands
sed 's/$/ -fsyntax-only/' commands | xargs -d '\n' -n 1 -P "$(nproc)" sh -c
echo "g++ 11: compiled the kernels, and accepted $(wc -l <commands) further units"
