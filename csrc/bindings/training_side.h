// What the bindings of both learners share: how parameters come in, log lines go out, and a wait hears Python.
#pragma once

#include <ATen/ops/empty.h>
#include <pybind11/stl.h>
#include <torch/csrc/utils/pybind.h>

#include <functional>
#include <memory>
#include <mutex>
#include <optional>
#include <string>
#include <tuple>
#include <utility>
#include <vector>

#include "bindings.h"
#include "diloco/base/log_level.h"
#include "diloco/torch/parameter_store.h"

namespace diloco::bindings {

// Log lines wait here until Python asks for them: nothing the C++ side holds refers to a Python object, so neither a
// thread nor a destructor ever needs the interpreter.
class LogQueue {
 public:
  void push(LogLevel level, const std::string& text) {
    const std::lock_guard lock(mutex_);
    if (lines_.size() < kMost) lines_.emplace_back(level_name(level), text);
  }
  bool empty() {
    const std::lock_guard lock(mutex_);
    return lines_.empty();
  }
  std::vector<std::pair<std::string, std::string>> take() {
    const std::lock_guard lock(mutex_);
    return std::exchange(lines_, {});
  }

 private:
  static constexpr std::size_t kMost = 1000;
  std::mutex mutex_;
  std::vector<std::pair<std::string, std::string>> lines_;
};

// Called now and then while the training thread waits; what it raises (KeyboardInterrupt) ends the wait.
inline std::function<void()> callback_with_gil(const py::object& while_waiting) {
  if (while_waiting.is_none()) return {};
  return [callback = while_waiting.ptr()] {  // borrowed: the caller's argument outlives the call
    const py::gil_scoped_acquire gil;
    check_signals();
    py::reinterpret_borrow<py::object>(callback)();
  };
}

// A native learner as Python holds it.
template <class L>
class HeldLearner : public Held<L> {
 public:
  L& get() { return *this->native_; }
  LogQueue& log() { return *log_; }

  at::Tensor anchor(std::uint32_t index, const at::Tensor& like, const std::optional<at::Tensor>& into) {
    at::Tensor out = into ? *into : at::empty(like.sizes(), at::TensorOptions().dtype(at::kFloat));
    TORCH_CHECK(out.is_cpu() && out.is_contiguous() && out.scalar_type() == at::kFloat && out.sizes() == like.sizes());
    get().read_anchor(index, static_cast<float*>(out.data_ptr()));
    return out;
  }

 protected:
  std::function<void(LogLevel, const std::string&)> into_log() const {
    return [log = log_](LogLevel level, const std::string& text) { log->push(level, text); };
  }

 private:
  std::shared_ptr<LogQueue> log_ = std::make_shared<LogQueue>();
};

// Name, tensor, aliases, and NamedParameter::buffer_dtype.
using PyParameter = std::tuple<std::string, at::Tensor, std::vector<std::string>, std::string>;

inline std::vector<NamedParameter> named_parameters(const std::vector<PyParameter>& parameters) {
  std::vector<NamedParameter> named;
  for (const auto& [name, tensor, aliases, buffer_dtype] : parameters) named.push_back({name, tensor, aliases, {}, buffer_dtype});
  return named;
}

}  // namespace diloco::bindings
