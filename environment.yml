# The compiler and the libraries that diloco is built with, for machines where you have no root:
#
#   conda env create -f environment.yml && conda activate diloco
#   pip install torch && pip install .
name: diloco
channels:
  - conda-forge
  - nodefaults
dependencies:
  - python=3.11
  - pip
  - gxx=12  # this and fmt are the versions that every change is tested with
  - cxx-compiler  # points CMake and the linker at this environment, on any architecture
  - cli11=2
  - fmt=9
  - libevent=2.1
  - nlohmann_json=3
  - xxhash=0.8
  - zstd=1.5
  - zeromq=4.3
