#!/usr/bin/env bash
# tools/sanitize.sh address|thread [--build-only]: builds the C++ tests with a sanitizer, in build/address or build/thread, and
# runs them. It needs `make setup`. The compiler is clang, whose instrumented code takes about half the time of g++'s.
set -euo pipefail
cd "$(dirname "$0")/.."
case "$*" in
  address | thread | "address --build-only" | "thread --build-only") ;;
  *) echo "expected address or thread, and optionally --build-only; got '$*'" >&2 && exit 2 ;;
esac
tools/install_clang.sh
build=build/$1
options=(-DCMAKE_CXX_COMPILER=clang++-19 -DDILOCO_SANITIZE="$1")

if [ "$1" = thread ]; then  # torch is not instrumented, so this is also the test of a build without Python and torch.
  export TSAN_OPTIONS="suppressions=$PWD/tests/cpp/tsan.supp halt_on_error=1 second_deadlock_stack=1"
  exec tools/without_python.sh "${@:2}" "$build" "${options[@]}"
fi

# Both test programs, but not the Python module, whose interpreter is not instrumented.
cmake -S . -B "$build" -G Ninja -DDILOCO_BUILD_TESTS=ON -DPython3_EXECUTABLE="$PWD/.venv/bin/python" "${options[@]}" >/dev/null
cmake --build "$build" --parallel "$(nproc)" --target diloco_core_tests diloco_torch_tests
export ASAN_OPTIONS=detect_stack_use_after_return=1:malloc_context_size=10 UBSAN_OPTIONS=print_stacktrace=1
[ $# -eq 2 ] || tools/ctest.sh "$build"
