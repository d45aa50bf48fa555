#!/usr/bin/env bash
# `make wheel`: leaves a wheel for glibc 2.28 in wheelhouse/. It has every library but those of torch and of the C and C++ run time, and
# their licences. The compiler and the libraries come from conda-forge, into build/wheel-tools.
# With --here, or without conda, it takes those of this machine. That wheel needs this machine's glibc, and has no licences but diloco's.
#   PYTHON   interpreter whose torch the wheel is for (default: python3, or that of `make setup` if python3 has no torch)
#   CONDA    micromamba, mamba or conda (default: the first of them on PATH)
set -euo pipefail
cd "$(dirname "$0")/.."
case "$*" in "" | --here) ;; *) echo "wheel: expected --here or no argument; got '$*'" >&2 && exit 2 ;; esac
python=${PYTHON:-python3}
if [ -z "${PYTHON:-}" ] && ! python3 -c 'import torch' 2>/dev/null; then
  tools/setup.sh
  python=$PWD/.venv/bin/python
fi
conda=${CONDA:-$(command -v micromamba mamba conda | head -n 1 || true)}
tools=$PWD/build/wheel-tools
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
quietly() { "$@" >>"$work/log" 2>&1 || { cat "$work/log"; exit 1; }; }
# These builds of ZeroMQ and fmt need no newer libstdc++ than glibc 2.28 comes with, and this ZeroMQ needs no Kerberos.
libraries=(cli11=2 fmt=9 libevent=2.1 libsodium nlohmann_json=3 xxhash=0.8 zeromq=4.3.4 zstd=1.5)

use_old_toolchain() {
  local platform=linux-64 create=("$conda" create -q -y --override-channels -c conda-forge)
  if [ "$(uname -m)" = aarch64 ]; then platform=linux-aarch64; fi
  if [ "$(cat "$tools/libraries" 2>/dev/null)" != "${libraries[*]}" ]; then
    rm -rf "$tools"
    quietly "${create[@]}" -p "$tools" gxx=12 "sysroot_$platform=2.28" "${libraries[@]}"
    quietly "${create[@]}" -p "$tools/old" --no-deps libstdcxx-ng=7.5
    # torch and diloco must share one C++ run time, which may be that of g++ 7. Only what it lacks is linked into diloco.
    mkdir "$tools/link"
    echo "INPUT(\"$tools/old/lib/libstdc++.so.6\" -l:libstdc++.a)" >"$tools/link/libstdc++.so"
    echo "${libraries[*]}" >"$tools/libraries"
  fi
  export CXX=$tools/bin/g++ CUDAHOSTCXX=$tools/bin/g++ CMAKE_PREFIX_PATH=$tools
  export CXXFLAGS="-idirafter /usr/include"  # Debian's Python.h includes a file from there.
  export LDFLAGS="-L$tools/link -Wl,--exclude-libs,libstdc++.a"
  export DILOCO_BUILD_DIR=$PWD/build/wheel-$tag
  repair=(--plat "manylinux_2_28_$(uname -m)" --only-plat)
}

add_licences() {  # to the unpacked wheel
  local folder name package cuda
  folder=$(echo "$1"/diloco-*.dist-info)/licenses
  for name in "${libraries[@]%%=*}"; do
    package=$(grep -hoP '"extracted_package_dir": *"\K[^"]+' "$tools/conda-meta/$name"-[0-9]*.json)
    cp -r "$package/info/licenses" "$folder/$name"
  done
  cp -r "$tools/share/licenses/libstdc++" "$folder/"
  if grep -q 'diloco is built for .* with CUDA kernels' "$work/log"; then  # The CUDA run time is linked into the module.
    cuda=$(grep -hoP 'CMAKE_CUDA_COMPILER_TOOLKIT_ROOT "\K[^"]+' "$DILOCO_BUILD_DIR"/CMakeFiles/*/CMakeCUDACompiler.cmake | tail -n 1)
    for name in "${CUDA_LICENCE:-}" "$cuda"/{EULA.txt,LICENSE} "$cuda"/{../..,dist-info}/nvidia_cuda_runtime-*/licenses/*; do
      if [ -f "$name" ]; then install -D -m 644 "$name" "$folder/cuda/${name##*/}" && return; fi
    done
    echo "wheel: expected CUDA's licence in $cuda, and found none; name its file in CUDA_LICENCE" >&2 && exit 1
  fi
}

tag=$("$python" -c 'import sys; print(sys.implementation.cache_tag)')
repair=()
if [ "$*" = --here ] || [ -z "$conda" ]; then
  echo "wheel: it will need this machine's glibc. With micromamba or conda on PATH, \`make wheel\` builds for glibc 2.28."
  export DILOCO_BUILD_DIR=$PWD/build/wheel-here-$tag
else
  use_old_toolchain
  # The wheel may meet a torch for CUDA, so it gets the kernels even if this one has none.
  if command -v nvcc >/dev/null && "$python" -c 'import torch; exit(bool(torch.version.cuda))'; then
    export CMAKE_ARGS="-DDILOCO_USE_CUDA=ON ${CMAKE_ARGS:-}"
  fi
fi

echo "wheel: building (the first time takes a few minutes)"
quietly "$python" -m pip install --target "$work/tools" auditwheel patchelf wheel
rm -rf build/lib.* build/bdist.*  # setuptools would put what an earlier build left there into the wheel
quietly "$python" -m pip wheel -v --no-deps -w "$work/raw" .
tool() { PYTHONPATH=$work/tools PATH=$work/tools/bin:$PATH quietly "$python" -m "$@"; }
if [ ${#repair[@]} -gt 0 ]; then
  tool wheel unpack -d "$work/unpacked" "$work"/raw/diloco-*.whl
  add_licences "$work"/unpacked/diloco-*
  tool wheel pack -d "$work/raw" "$work"/unpacked/diloco-*
  export AUDITWHEEL_LD_LIBRARY_PATH=$tools/lib
fi
rm -f wheelhouse/diloco-*.whl
# torch brings its own libraries; a second copy in the process would be another torch.
tool auditwheel repair "${repair[@]}" --exclude 'libtorch*' --exclude 'libc10*' -w wheelhouse "$work"/raw/diloco-*.whl
grep -om1 'diloco is built for .*' "$work/log"
stat -c 'wheel: %n, %s bytes' wheelhouse/diloco-*.whl
