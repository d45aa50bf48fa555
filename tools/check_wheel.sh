#!/usr/bin/env bash
# Builds the wheel of `make wheel ARGS=--here`, installs it with torch alone in an empty environment, and runs it outside the checkout.
# Then it installs the last commit there from a git URL, and runs that; ccache has the objects of the first build.
# With --quick it runs only an example and the short demo from the wheel, and leaves out the second installation.
# The wheel is left in wheelhouse/. Needs `make setup` to have run.
set -euo pipefail
cd "$(dirname "$0")/.."
case "$*" in "" | --quick) ;; *) echo "expected --quick or no argument; got '$*'" >&2 && exit 2 ;; esac
root=$PWD
source tools/same_cmake.sh
python=$root/.venv/bin/python
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

PYTHON=$python tools/build_wheel.sh --here
wheel=$(echo "$root"/wheelhouse/diloco-*.whl)

torch=$($python -c 'import torch; print(torch.__version__)')
"$(readlink -f "$python")" -m venv "$work/venv"
clean=$work/venv/bin
"$clean/python" -m pip install -qq --disable-pip-version-check --no-compile "torch==$torch" "$wheel"

cd /
# The programs may find neither the checkout nor anything of the system's beside the C and C++ run time.
run() { env -i HOME="$work" PATH="$clean:/usr/bin:/bin" TERM=dumb "$@"; }
# The first import also writes the bytecode of what the demo's learners need, so that they start at once.
package=$(run python -c 'import diloco, os, torch._dynamo; print(os.path.dirname(diloco.__file__))')
case $package in "$work"/*) ;; *) echo "wheel: imported $package instead of the installed one"; exit 1 ;; esac
for file in "$package"/bin/diloco-syncer "$package"/bin/diloco-fleet "$package"/_C*.so; do
  # auditwheel looks after extension modules; for the programs beside them this is the proof.
  wrong=$(run ldd "$file" | grep -E 'not found|lib(zmq|fmt|sodium|xxhash|event)' | grep -v "$work" || true)
  if [[ $file == *.so ]]; then wrong=$(echo "$wrong" | grep -v -E 'lib(torch|c10)' || true); fi
  if [ -n "$wrong" ]; then printf 'wheel: %s does not use the bundled libraries:\n%s\n' "$file" "$wrong"; exit 1; fi
done
for file in py.typed _C.pyi _C_light.pyi _C_lab.pyi; do [ -f "$package/$file" ] || { echo "wheel: $file is missing"; exit 1; }; done
run diloco --version
run diloco-syncer --version
run "$package/bin/diloco-syncer" --version
run "$package/bin/diloco-fleet" --version
short_runs() {
  cp "$root/examples/minimal.py" "$work/train.py"
  run diloco launch --learners 1 --out "$work/run" "$work/train.py" --steps 30
  [ -s "$work/run/model.safetensors" ]
  run diloco demo --quick
}
if [ "$*" = --quick ]; then
  short_runs
  echo "wheel: installed outside the checkout, runs"
  exit 0
fi
run diloco demo
# The tests run every benchmark, so one is enough here. Status 1 is a missed goal, and goals are for a quiet machine.
status=0
run diloco bench codec --quick --json "$work/bench.json" || status=$?
if [ $status -gt 1 ] || [ ! -s "$work/bench.json" ]; then echo "wheel: diloco bench codec --quick failed ($status)"; exit 1; fi
echo "wheel: installed outside the checkout, runs"

"$clean/python" -m pip uninstall -qq -y diloco
"$clean/python" -m pip install -v --disable-pip-version-check "git+file://$root" >"$work/log" 2>&1 || { cat "$work/log"; exit 1; }
tail -n 20 "$work/log" | grep 'CUDA kernels' || { echo "wheel: the build's last lines do not mention the CUDA kernels"; exit 1; }
short_runs
echo "wheel: installed from a git URL without flags, runs"
