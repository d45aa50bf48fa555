#!/usr/bin/env bash
# Builds the wheel of `make wheel`, and installs it in the root of tools/bare_root.sh, which has glibc 2.28 and no compiler. It then goes
# through the tutorial there. Needs `make setup` to have run, and micromamba. With the argument `install` or `test`, it does only that half.
set -euo pipefail
cd "$(dirname "$0")/.."
python=$PWD/.venv/bin/python
work=$PWD/build/bare-wheel
inside() { tools/bare_root.sh run "$work" "$@"; }
pip_install() { "$work/env/bin/python" -m pip install -qq --disable-pip-version-check --no-compile "$@"; }

install() {
  tools/setup.sh system bubblewrap
  rm -rf "$work"
  PYTHON=$python CONDA=${CONDA:-micromamba} tools/build_wheel.sh
  wheel=$(echo wheelhouse/diloco-*-manylinux_2_28_*.whl)
  tools/bare_root.sh make "$work" "python=$("$python" -c 'import sys; print(*sys.version_info[:2], sep=".")')" procps-ng
  echo torch==2.9.1 >"$work/other"
  if pip_install --dry-run -c "$work/other" "$wheel" 2>"$work/refusal" || ! grep -q 'conflicting dependencies' "$work/refusal"; then
    echo "wheel: pip does not refuse another minor version of torch" && cat "$work/refusal" && exit 1
  fi
  # shellcheck disable=SC2046
  pip_install $("$python" -m pip freeze | grep -E '^(torch|transformers|trl|peft)==') "$wheel" pytest pytest-timeout tomli
  package=$(echo "$work"/env/lib/python3.*/site-packages/diloco | cut -d' ' -f1)
  ls "$package"-*.dist-info/licenses/{cli11,fmt,libevent,libsodium,libstdc++,nlohmann_json,xxhash,zeromq,zstd}/* >/dev/null
  if command -v nvcc >/dev/null; then
    inside diloco --version | grep ' with CUDA kernels'
    ls "$package"-*.dist-info/licenses/cuda/* >/dev/null
  fi
  # A second C++ run time would have exceptions and locales of its own.
  if nm -C --defined-only "$package"/_C*.so | grep -E ' (__cxa_throw|__cxa_get_globals|std::locale::classic\(\))$'; then
    echo "wheel: the modules contain the core of libstdc++" && exit 1
  fi

  mkdir "$work/clone"
  git ls-files tests/python docs examples pyproject.toml tests/suites.toml | xargs cp --parents -t "$work/clone"
  HF_HOME=$work/models HF_HUB_ETAG_TIMEOUT=60 "$python" -c 'import transformers as t
[kind.from_pretrained("distilbert/distilgpt2") for kind in (t.AutoTokenizer, t.AutoModelForCausalLM)]'
}

run_tests() {
  inside env -C clone PYTHONPATH="$work/clone" HF_HOME="$work/models" HF_HUB_OFFLINE=1 \
    python -m pytest -q tests/python/project/test_walkthroughs.py -k the_tutorial
  echo "wheel: the tutorial runs with glibc 2.28 and without a compiler"
  rm -rf "$work"
}

case ${1:-both} in
  install) install ;;
  test) run_tests ;;
  both) install; run_tests ;;
  *) echo "check_bare_wheel: expected install or test, got '$1'" >&2; exit 2 ;;
esac
