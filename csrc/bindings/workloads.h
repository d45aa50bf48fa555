// diloco._C.Workloads: named pieces of native work that Python times one by one. `diloco doctor` times a sync and the codecs.
// diloco._C_lab derives a class that has the other workloads of `diloco bench`.
#pragma once

#include <pybind11/pybind11.h>

#include <iterator>
#include <map>
#include <string>
#include <vector>

#include "diloco/base/clock.h"
#include "diloco/base/errors.h"
#include "diloco/bench/workload.h"
#include "diloco/syncer/workers.h"

namespace diloco::bindings {

class Workloads {
 public:
  explicit Workloads(unsigned threads) : workers_(threads) {}

  // Runs a loop on this object's threads. It must not outlive the object.
  Parallel parallel() {
    return [this](std::size_t count, const std::function<void(std::size_t)>& body) { workers_.parallel(count, body); };
  }

  void add(std::vector<bench::Workload> more) {
    workloads_.insert(workloads_.end(), std::make_move_iterator(more.begin()), std::make_move_iterator(more.end()));
  }

  // The bytes that one run of each workload must move, by name.
  std::map<std::string, std::uint64_t> bytes() const {
    std::map<std::string, std::uint64_t> out;
    for (const auto& workload : workloads_) out[workload.name] = workload.bytes;
    return out;
  }

  // Runs a workload once and returns how long it took. Throws ConfigError for an unknown name.
  Seconds run(const std::string& name) {
    for (const auto& workload : workloads_) {
      if (workload.name != name) continue;
      const TimePoint start = monotonic_now();
      workload.run();
      return monotonic_now() - start;
    }
    throw ConfigError("no workload '" + name + "'");
  }

 private:
  Workers workers_;
  std::vector<bench::Workload> workloads_;
};

void bind_workloads(pybind11::module_& m);

}  // namespace diloco::bindings
