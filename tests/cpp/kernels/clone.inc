// All CPU kernels in namespace diloco::DILOCO_CLONE, built with the flags of the including file instead of
// target_clones. Renaming the namespace keeps the copies apart from the library's.
#define DILOCO_NO_CLONES
#define kernels DILOCO_CLONE
#include "diloco/kernels/cpu/adopt.cpp"
#include "diloco/kernels/cpu/bf16.cpp"
#include "diloco/kernels/cpu/fragment_diff.cpp"
#include "diloco/kernels/cpu/merge.cpp"
#include "diloco/kernels/cpu/merge_step.cpp"
#include "diloco/kernels/cpu/norm.cpp"
#include "diloco/kernels/cpu/quantise.cpp"
