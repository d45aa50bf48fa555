# Builds a wheel for each architecture, Python and minor version of torch. This workflow has passed actionlint, and has never run.
# Wheels for different versions of torch have the same name, so each is kept in an artifact that names its torch.
name: release
on:
  push:
    tags: ["v*"]
  workflow_dispatch:
permissions:
  contents: read

jobs:
  wheel:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        python: ["3.10", "3.11", "3.12", "3.13"]
        torch: ["2.9", "2.10", "2.11", "2.12", "2.13", "2.14", "2.15", "2.16"]
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-python@v5
        with:
          python-version: ${{ matrix.python }}
      - uses: mamba-org/setup-micromamba@v2
      - name: Install torch for the CPU, and the nvcc for the CUDA of its default build
        env:
          TORCH: ${{ matrix.torch }}
        run: |
          pip install numpy
          pip install "torch==$TORCH.*" --index-url https://download.pytorch.org/whl/cpu
          case $TORCH in 2.9 | 2.10) cuda=12.8 ;; *) cuda=13.0 ;; esac
          micromamba create -y -p "$RUNNER_TEMP/cuda" -c conda-forge "cuda-nvcc-impl=$cuda" "cuda-version=$cuda"
          echo "CUDACXX=$RUNNER_TEMP/cuda/bin/nvcc" >>"$GITHUB_ENV"
          grep -hoP '"extracted_package_dir": *"\K[^"]+' "$RUNNER_TEMP"/cuda/conda-meta/cuda-cudart-[0-9]*.json |
            xargs -I{} echo "CUDA_LICENCE={}/info/licenses/LICENSE" >>"$GITHUB_ENV"
      - name: Build
        run: make wheel
        env:
          CMAKE_ARGS: -DDILOCO_USE_CUDA=ON
      - name: Launch from the wheel
        run: |
          pip install wheelhouse/diloco-*.whl
          cd "$RUNNER_TEMP"
          diloco --version | grep ' with CUDA kernels'
          diloco launch --learners 2 --out run "$GITHUB_WORKSPACE/examples/minimal.py" --steps 100
          test -s run/model.safetensors
      - uses: actions/upload-artifact@v4
        with:
          name: torch-${{ matrix.torch }}-python-${{ matrix.python }}-${{ runner.arch }}
          path: wheelhouse/*.whl
