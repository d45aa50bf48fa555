#!/usr/bin/env bash
# `tools/check_kernels.sh g++-11|aarch64` runs the tests of the CPU kernels with that compiler, or for that architecture under qemu.
# As root, it installs Debian's packages for that.
set -euo pipefail
cd "$(dirname "$0")/.."
case ${1:-} in
  g++-11) packages=(g++-11) options=(-DCMAKE_CXX_COMPILER=g++-11) emulator=() ;;
  aarch64)
    packages=(g++-aarch64-linux-gnu qemu-user) emulator=(qemu-aarch64 -L /usr/aarch64-linux-gnu)
    options=(-DCMAKE_CXX_COMPILER=aarch64-linux-gnu-g++ -DCMAKE_SYSTEM_NAME=Linux -DCMAKE_SYSTEM_PROCESSOR=aarch64)
    ;;
  *) echo "check_kernels: expected g++-11 or aarch64, got '${1:-}'" >&2 && exit 2 ;;
esac
tools/setup.sh system "${packages[@]}"
build=build/kernels-$1
cmake -S tests/cpp/kernels/alone -B "$build" -G Ninja "${options[@]}" >/dev/null
cmake --build "$build" --parallel "$(nproc)" -- --quiet
"${emulator[@]}" "$build/diloco_numeric_tests" --gtest_brief=1
