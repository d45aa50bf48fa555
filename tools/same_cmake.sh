# Sourced. pip's isolated builds then take the CMake version of `make setup`. Another orders the compiler's flags differently, so that
# ccache would have none of the objects.
mkdir -p build
cmake --version | sed -nE 's/^cmake version ([0-9]+\.[0-9]+).*/cmake==\1.*/p' >build/cmake-constraint.txt
export PIP_CONSTRAINT=$PWD/build/cmake-constraint.txt PIP_BUILD_CONSTRAINT=$PWD/build/cmake-constraint.txt
