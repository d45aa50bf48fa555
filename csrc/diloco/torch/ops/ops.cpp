#include "diloco/torch/ops/ops.h"

#include <torch/library.h>

TORCH_LIBRARY(_diloco, m) { m.def("backend(Tensor on) -> int"); }  // device_backend.h

TORCH_LIBRARY(diloco, m) {
  m.def("fragment_diff(Tensor[] params, Tensor[] anchors, Tensor(a!) out, int[] byte_offsets, int[] codecs) -> ()");
  m.def("fragment_adopt(Tensor(a!)[] params, Tensor(b!)[] anchors, Tensor[] next, Tensor[]? sent, str formula, "
        "float alpha, Tensor? finite=None) -> ()");
  m.def("fragment_encode(Tensor dense, Tensor(a!) payload, int[] byte_offsets, int[] numels, int[] codecs) -> ()");
  m.def("fragment_decode(Tensor payload, Tensor(a!) dense, int[] byte_offsets, int[] numels, int[] codecs) -> ()");
  m.def("fragment_norms(Tensor payload, int[] byte_offsets, int[] numels, int[] codecs) -> Tensor");
  m.def("mean_merge(Tensor[] payloads, Tensor weights, Tensor(a!) out, int[] byte_offsets, int[] numels, int[] codecs) -> ()");
  m.def("rda_merge(Tensor[] payloads, Tensor weights, Tensor(a!) out, int[] byte_offsets, int[] numels, int[] codecs, "
        "bool[] rda, bool gram=False) -> ()");
  m.def("outer_step(Tensor gradient, Tensor(a!) theta, Tensor(b!)? state, str settings, int step) -> ()");
}

TORCH_LIBRARY_IMPL(diloco, CPU, m) {
  m.impl("fragment_diff", TORCH_FN(diloco::ops::fragment_diff));
  m.impl("fragment_adopt", TORCH_FN(diloco::ops::fragment_adopt));
  m.impl("fragment_encode", TORCH_FN(diloco::ops::fragment_encode));
  m.impl("fragment_decode", TORCH_FN(diloco::ops::fragment_decode));
  m.impl("fragment_norms", TORCH_FN(diloco::ops::fragment_norms));
  m.impl("mean_merge", TORCH_FN(diloco::ops::mean_merge));
  m.impl("rda_merge", TORCH_FN(diloco::ops::rda_merge));
  m.impl("outer_step", TORCH_FN(diloco::ops::outer_step));
}
