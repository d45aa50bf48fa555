// What `diloco bench` times: named pieces of work, and yardsticks for them. Torch-free; whoever times them makes them in turn,
// so that all see the same machine.
#pragma once

#include <cstdint>
#include <functional>
#include <string>
#include <vector>

#include "diloco/base/parallel.h"

namespace diloco::bench {

struct Workload {
  std::string name;
  std::uint64_t bytes = 0;  // that one run must move at least
  std::function<void()> run;
};

// What memory gives, on arrays of `megabytes` each: read (sum), copy, triad (a = b + s c), as STREAM counts them: bytes read
// and bytes written, not what a store reads of its line first.
std::vector<Workload> memory_workloads(std::uint64_t megabytes, const Parallel& parallel);

// Of every codec but f32: "encode int8", a difference with error feedback, and "decode int8". Bytes: anchor, local and residual
// read, residual and payload written; payload read, values written. About 20 bytes an element in all. "packed" stands for int4 at
// two bits, with its entropy coding.
std::vector<Workload> codec_workloads(std::uint64_t elements, const Parallel& parallel);

struct MergeShape {
  std::uint64_t elements = 16'000'000;
  std::uint64_t tensor = 1'000'000;  // elements of one tensor; the last one may be smaller
  unsigned members = 8;
  bool bf16 = false;                 // contributions and image; else both f32
};
// "mean": weighted mean, Nesterov, image. "rda": the same with RDA, norms known as after arrival. "rda from memory": norms
// too. Their bytes: each payload once per pass, theta and momentum read and written once, the image written once. The
// payloads are shared, each has states of its own: about elements * (4 * members + 80) bytes in all, at most.
std::vector<Workload> merge_workloads(const MergeShape& shape, const Parallel& parallel);

// "stage": what a learner does with a fragment of so many elements, in tensors of `tensor`, when it is asked for it: difference
// to the anchor, bf16, finite check and checksums. Its bytes: anchor and local values read, the payload written. 10 bytes of
// memory an element.
std::vector<Workload> staging_workloads(std::uint64_t elements, std::uint64_t tensor, const Parallel& parallel);

// libzmq alone over loopback, in messages of 1 MiB: "plain", and encrypted as "curve 1" ... with so many connections at a time;
// none if libzmq has no CURVE. Throws TransportError.
std::vector<Workload> curve_workloads(std::uint64_t bytes, const std::vector<unsigned>& lanes);

}  // namespace diloco::bench
