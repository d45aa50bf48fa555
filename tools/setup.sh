#!/usr/bin/env bash
# `make setup`: system packages, .venv with torch, the package built in place. Seconds when nothing changed.
# `tools/setup.sh test` also installs the extra `test` (170 MB to download), Prometheus and, as root, headless Chromium, squid and
# sshd, for `make test-all`. `tools/setup.sh system` stops after the system packages of the C++ build, and any that follow that word.
# `tools/setup.sh frameworks` adds only the extra `test`, for `make test-gpu`.
# `tools/setup.sh quality` adds the texts, images and libraries of the quality study.
#   PYTHON      interpreter the environment is made from (default: python3)
#   CMAKE_ARGS  further arguments to the configure step
set -euo pipefail
cd "$(dirname "$0")/.."
PYTHON=${PYTHON:-python3}
TORCH=2.13.0
VENV_PYTHON=$PWD/.venv/bin/python
export PATH=$PWD/.venv/build-tools:$PATH

say() { printf 'setup: %s\n' "$*"; }
stop() { printf 'setup: %s\n' "$*" >&2; exit 1; }

check_python() {  # the interpreter, and what mends an old one
  if "$1" -c 'import sys; sys.exit(sys.version_info < (3, 10))' 2>/dev/null || ! command -v "$1" >/dev/null; then return; fi
  stop "expected Python 3.10 or newer, and $1 is $("$1" --version 2>&1). Install one, and run \`$2\`"
}

system_packages() {
  local wanted=(g++ cmake ninja-build ccache libzmq3-dev libfmt-dev nlohmann-json3-dev libxxhash-dev libzstd-dev
                libcli11-dev libevent-dev libgtest-dev iproute2 iptables libfaketime)
  # Only root can run the test on Slurm, and only that test needs these.
  if [ "${1:-}" = test ] && [ "$(id -u)" -eq 0 ]; then wanted+=(slurmctld slurmd slurm-client munge); fi
  # The tests that need a browser or perf are skipped without them, so only root installs them unasked.
  if [ "${1:-}" = test ] && [ "$(id -u)" -eq 0 ]; then wanted+=(chromium-headless-shell fonts-dejavu-core linux-perf); fi
  # These are ssh, and the libraries of the squid and the sshd that are unpacked below.
  if [ "${1:-}" = test ] && [ "$(id -u)" -eq 0 ]; then
    wanted+=(openssh-client libwrap0 libecap3 libltdl7 libnetfilter-conntrack3)
  fi
  if [ "${1:-}" = system ]; then wanted+=("${@:2}"); fi
  if [ "${1:-}" = quality ]; then wanted+=(python3-doc perl-doc fortunes dataset-fashion-mnist); fi
  if ! "$PYTHON" -c 'import ensurepip, venv' 2>/dev/null; then wanted+=(python3 python3-venv); fi
  if ! "$PYTHON" -c 'import os, sysconfig; os.stat(sysconfig.get_path("include") + "/Python.h")' 2>/dev/null; then
    wanted+=(python3-dev)
  fi
  if ! command -v dpkg-query >/dev/null; then
    say "not a Debian system; these packages' equivalents are needed: ${wanted[*]}"
    return
  fi
  local missing=()
  for package in "${wanted[@]}"; do
    if ! dpkg-query -W -f='${db:Status-Abbrev}' "$package" 2>/dev/null | grep -q '^ii'; then missing+=("$package"); fi
  done
  if [ ${#missing[@]} -eq 0 ]; then return; fi
  if [ "$(id -u)" -ne 0 ]; then
    stop "system packages are missing; run this as root, then make again:
  apt-get update && apt-get install -y ${missing[*]}"
  fi
  say "installing ${missing[*]}"
  apt-get update -qq
  DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${missing[@]}" >/dev/null
}

# Folder that holds an importable torch >= 2.9 of the given interpreter, or nothing.
torch_folder() {
  "$1" - 2>/dev/null <<'PY' || true
import pathlib, torch
if tuple(int(n) for n in torch.__version__.split("+")[0].split(".")[:2]) >= (2, 9):
    print(pathlib.Path(torch.__file__).parent.parent)
PY
}

pip() { "$VENV_PYTHON" -m pip --disable-pip-version-check "$@"; }

install_torch() {
  if [ -n "$(torch_folder "$VENV_PYTHON")" ]; then return; fi
  local found
  found=$(torch_folder "$PYTHON")
  if [ -n "$found" ]; then
    say "using the torch in $found"
    echo "$found" > "$("$VENV_PYTHON" -c 'import sysconfig; print(sysconfig.get_path("purelib"))')/diloco_torch.pth"
    return
  fi
  say "downloading torch $TORCH for the CPU: about 200 MB, 1 GB unpacked"
  if pip install -q "torch==$TORCH+cpu" 2>/dev/null; then return; fi
  say "pip's index has no CPU-only torch; taking its default build, which may be several GB (Ctrl-C stops it; set"
  say "PIP_EXTRA_INDEX_URL to PyTorch's own index of CPU wheels for the small one)"
  pip install -q "torch==$TORCH"
}

# Ubuntu 22.04 has CMake 3.22. The Makefile puts this folder on PATH too.
install_cmake() {
  if printf '3.25\n%s\n' "$(cmake --version 2>/dev/null | grep -om1 '[0-9][0-9.]*')" | sort -CV && command -v ninja >/dev/null; then return; fi
  say "installing CMake and ninja"
  pip install -q cmake ninja
  mkdir -p .venv/build-tools
  ln -sf ../bin/{cmake,ctest,ninja} .venv/build-tools/
  hash -r
}

# Everything the Python side of the set-up depends on; C++ sources are ninja's matter.
fingerprint() {
  cat pyproject.toml setup.py version.txt tools/setup.sh
  pwd
  "$VENV_PYTHON" -c 'import sys; print(sys.version, sys.prefix)'
}

build() {
  local tag dir
  tag=$("$VENV_PYTHON" -c 'import sys; print(sys.implementation.cache_tag)')
  dir=${DILOCO_BUILD_DIR:-build/$tag}
  # `pip install .` configures the same folder with a ninja that it then removes.
  if ! grep -qs "^CMAKE_MAKE_PROGRAM:.*=$(command -v ninja)\$" "$dir/CMakeCache.txt" || [ "$1" = configure ]; then
    # The same arguments as setup.py's, so that pip finds everything built; here the progress is seen.
    # shellcheck disable=SC2086
    cmake -S . -B "$dir" -G Ninja -DCMAKE_MAKE_PROGRAM="$(command -v ninja)" -DPython3_EXECUTABLE="$VENV_PYTHON" \
      -DDILOCO_BUILD_PYTHON=ON ${CMAKE_ARGS:-} >/dev/null
  fi
  cmake --build "$dir" --target diloco_python --parallel "$(nproc)"
  cmake --install "$dir" --component python --prefix "$PWD" >/dev/null
}

# Libraries that integrations are tested with; torch and numpy stay as they are.
test_packages() {
  local mark=.venv/diloco-test.stamp wanted
  wanted=$("$VENV_PYTHON" -c 'import tomli
for name in tomli.load(open("pyproject.toml", "rb"))["project"]["optional-dependencies"]["test"]: print(name)')
  if [ -f "$mark" ] && [ "$wanted" = "$(cat "$mark")" ]; then return; fi
  say "installing what the integrations are tested with: about 170 MB"
  "$VENV_PYTHON" -c 'import numpy, torch
print(f"torch=={torch.__version__}\nnumpy=={numpy.__version__}")' > .venv/diloco-constraints.txt
  # shellcheck disable=SC2086
  DS_ACCELERATOR=cpu DS_BUILD_OPS=0 pip install -q --no-warn-conflicts -c .venv/diloco-constraints.txt $wanted
  echo "$wanted" > "$mark"
}

# unpack PACKAGE FILE...: puts programs of a Debian package into .venv/bin. Installing the package would start a service.
unpack() {
  local package=$1 work
  shift
  if [ -x ".venv/bin/${1##*/}" ] || command -v "${1##*/}" >/dev/null || ! command -v apt-get >/dev/null; then return; fi
  say "unpacking Debian's $package"
  work=$(mktemp -d)
  download() { (cd "$work" && apt-get download -qq "$package" 2>/dev/null); }
  if download || { [ "$(id -u)" -eq 0 ] && apt-get update -qq && download; }; then
    dpkg-deb -x "$work"/*.deb "$work"
    cp "${@/#/$work/}" .venv/bin/
  else
    say "apt-get cannot download $package, so its tests are skipped; run apt-get update as root, then make again"
  fi
  rm -rf "$work"
}

if [ -x "$VENV_PYTHON" ]; then
  check_python "$VENV_PYTHON" "rm -r .venv && make setup PYTHON=python3.11"
else
  check_python "$PYTHON" "make setup PYTHON=python3.11"
fi
system_packages "$@"
if [ "${1:-}" = system ]; then exit 0; fi
if [ ! -x "$VENV_PYTHON" ]; then
  say "creating .venv from $("$PYTHON" --version)"
  "$PYTHON" -m venv .venv
fi
stamp=.venv/diloco-setup.stamp
if [ -f "$stamp" ] && [ "$(fingerprint | sha256sum)" = "$(cat "$stamp")" ]; then
  build incremental
else
  install_torch
  install_cmake
  say "installing Python packages"
  pip install -q "setuptools>=77" wheel numpy rich typer matplotlib safetensors python-socks tomli typing-extensions \
    pytest pytest-timeout pytest-xdist hypothesis ruff mypy
  say "building (the first time takes a few minutes)"
  build configure
  pip install -q --no-build-isolation --no-deps -e .
  fingerprint | sha256sum > "$stamp"
fi
# As pip does for an installed package. Where Python may not write bytecode itself, every process would compile it again.
"$VENV_PYTHON" -m compileall -q diloco
if [ "${1:-}" = test ]; then
  test_packages
  unpack prometheus usr/bin/{promtool,prometheus}
  if [ "$(id -u)" -eq 0 ]; then
    unpack squid usr/lib/squid/basic_ncsa_auth usr/sbin/squid
    unpack openssh-server usr/sbin/sshd
  fi
fi
if [ "${1:-}" = quality ] || [ "${1:-}" = frameworks ]; then test_packages; fi
say "ready; .venv/bin/diloco --help"
