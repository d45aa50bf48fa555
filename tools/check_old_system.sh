#!/usr/bin/env bash
# Installs the last commit with the oldest of everything, as a user does: g++ 11, Python 3.10, torch 2.9, glibc 2.28, the frameworks of
# tests/oldest.txt, and about the libraries of Ubuntu 22.04. That happens in the root of tools/bare_root.sh, which has neither CMake nor
# any package of this machine. It launches islands and unchanged scripts there, and then runs the quick tests. It takes about 9 GB.
# With the argument `install` or `test`, it does only that half.
set -euo pipefail
cd "$(dirname "$0")/.."
work=$PWD/build/old-system
inside() { tools/bare_root.sh run "$work" "$@"; }
pip() { "$work/env/bin/python" -m pip --disable-pip-version-check "$@"; }

install() {
  tools/setup.sh system bubblewrap
  rm -rf "$work"
  tools/bare_root.sh make "$work" python=3.10 gxx=11 binutils procps-ng \
    cli11=2.3.1 fmt=8.1.1 libevent=2.1.12 nlohmann_json=3.10.5 xxhash=0.8.1 zeromq=4.3.4 zstd=1.5
  git clone -q . "$work/clone"
  pip install -qq --no-compile "torch==$(grep -oP 'OLDEST_TORCH = "\K[0-9.]+' setup.py)" -r tests/oldest.txt \
    pytest pytest-timeout pytest-xdist hypothesis mypy tomli
  # The root has no network, so pip finds there what it would otherwise download.
  # shellcheck disable=SC2046
  pip download -qq -d "$work/wheels" setuptools wheel cmake ninja $(grep -oP 'LIBRARIES = "\K[^"]+' setup.py)
  inside CMAKE_PREFIX_PATH="$work/env" python -m pip install -q --no-index --find-links wheels ./clone

  # The tests expect the package beside them, so the installed files take the place of the clone's.
  rm -r "$work/clone/diloco"
  cp -a "$work"/env/lib/python3.10/site-packages/diloco "$work/clone"
}

run_tests() {
  inside diloco --version
  inside diloco launch --learners 2 --ranks 2 --out run clone/examples/fsdp2_island.py --steps 20
  [ -s "$work/run/model.safetensors" ]
  inside env -C clone PYTHONPATH="$work/clone" python -m pytest -q -n "$(nproc)" \
    tests/python/integrations/test_unchanged_scripts.py::test_two_learners_leave_what_the_script_leaves_alone\[{trainer,lightning,accelerate}\]
  (
    cd "$work/clone"  # These tests call programs that the root lacks.
    selection=$(../env/bin/python tools/suites.py quick pytest test_examples_islands test_restarted_loops test_unchanged_parts)
    mapfile -t selection <<<"$selection"
    PYTHONPATH=$PWD ../env/bin/python -m pytest -q -n $((2 * $(nproc))) --dist loadfile --no-loadscope-reorder "${selection[@]}"
  )
  echo "old system: builds, launches and passes"
  rm -rf "$work"
}

case ${1:-both} in
  install) install ;;
  test) run_tests ;;
  both) install; run_tests ;;
  *) echo "check_old_system: expected install or test, got '$1'" >&2; exit 2 ;;
esac
