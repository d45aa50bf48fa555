#!/usr/bin/env bash
# `tools/check_torch.sh VERSION|oldest|newest [install|test]` tries the last commit with another torch than that of .venv.
#   install  puts that torch into a new environment in build/, and installs diloco there from a git URL, as a user does.
#   test     runs the quick tests that depend on torch, and launches islands. On torch 2.16 it also tests torchtitan.
# Without a second argument it does both. The environment takes about 7 GB, and is removed when the tests have passed.
#   PYTHON          the interpreter (default: python3)
#   PYTHON_VERSION  another version of Python, such as 3.13. Unless PYTHON or python3.13 has it, micromamba installs it from
#                   conda-forge. The tests then include those of unchanged loops, which depend on the interpreter's insides.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
source tools/same_cmake.sh
version=${1:?expected a version of torch such as 2.16.0, or oldest, or newest}
python_version=${PYTHON_VERSION:-}
work=$root/build/torch-$version
python=$work/venv/bin/python
unset DILOCO_BUILD_DIR PYTHONPATH PYTHONDONTWRITEBYTECODE

pip_install() { "$python" -m pip install -qq --disable-pip-version-check --no-compile "$@"; }
installed() { "$python" -c 'from importlib.metadata import version; print(version("torch"))'; }
suits_torchtitan() { [[ $(installed) == 2.16.* ]]; }
# Every clone builds in the same place below its root, so that ccache has the objects of earlier clones.
build_dir() { "$python" -c 'import sys; print(f"build/{sys.implementation.cache_tag}")'; }

make_environment() {
  local base
  if [ -z "$python_version" ]; then "${PYTHON:-python3}" -m venv "$work/venv"; return; fi
  for base in "${PYTHON:-python3}" "python$python_version"; do
    if [[ $("$base" --version 2>&1) == "Python $python_version."* ]]; then "$base" -m venv "$work/venv"; return; fi
  done
  if ! command -v micromamba >/dev/null; then
    echo "check_torch: found no Python $python_version; name one in PYTHON, or install micromamba" >&2
    exit 2
  fi
  micromamba create -q -y -p "$work/python" -c conda-forge "python=$python_version"
  "$work/python/bin/python" -m venv "$work/venv"
}

install() {
  rm -rf "$work"
  make_environment
  case $version in
    oldest) pip_install "torch==$(grep -oP 'OLDEST_TORCH = "\K[0-9.]+' setup.py)" ;;
    newest) pip_install torch ;;
    *) pip_install "torch==$version" ;;
  esac
  local frameworks=()
  if suits_torchtitan; then frameworks+=(torchtitan==0.5.0); fi
  if [ -n "$python_version" ]; then frameworks+=(accelerate lightning peft transformers); fi
  pip_install "torch==$(installed)" "${frameworks[@]}"
  git clone -q "$root" "$work/clone"
  cd "$work/clone"
  pip_install "git+file://$PWD" pytest pytest-timeout pytest-xdist hypothesis mypy tomli
  # The tests expect the package beside them, so the installed files take the place of the clone's.
  rm -r diloco
  cp -a "$work"/venv/lib/python*/site-packages/diloco .
  # shellcheck disable=SC2086
  cmake -S . -B "$(build_dir)" -G Ninja -DPython3_EXECUTABLE="$python" -DDILOCO_BUILD_TESTS=ON ${CMAKE_ARGS:-} >/dev/null
  cmake --build "$(build_dir)" --target diloco_torch_tests --parallel "$(nproc)" -- --quiet
}

run_tests() {
  cd "$work/clone"
  local also=(test_examples_islands) selection
  if suits_torchtitan; then also+=(test_integration_torchtitan); fi
  if [ -n "$python_version" ]; then also+=(test_restarted_loops test_unchanged_parts); fi
  selection=$("$python" tools/suites.py quick pytest "${also[@]}")
  mapfile -t selection <<<"$selection"
  "$work/venv/bin/diloco" --version
  "$(build_dir)/tests/cpp/diloco_torch_tests" --gtest_brief=1
  timeout --signal=ABRT --kill-after=30 3200 "$python" -m pytest -q -n $((2 * $(nproc))) --dist loadfile --no-loadscope-reorder \
    --basetemp "$scratch" "${selection[@]}"
  echo "torch $(installed) on $("$python" --version): passed"
  rm -rf "$work"
}

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
case ${2:-both} in
  install) install ;;
  test) run_tests ;;
  both) install; run_tests ;;
  *) echo "check_torch: expected install or test, got '$2'" >&2; exit 2 ;;
esac
