// Streams that record what is asked of them. Their device is the CPU, where the operators have bodies, and all is done at once.
#pragma once

#include <ATen/ATen.h>

#include <memory>
#include <string>
#include <vector>

#include "diloco/torch/device/device_streams.h"

namespace diloco::testing {

class RecordedStreams final : public DeviceStreams {
 public:
  explicit RecordedStreams(std::vector<std::string>* record) : record_(record) {}
  at::Device device() const override { return at::kCPU; }
  at::Tensor host_bytes(std::int64_t bytes) override {
    record_->push_back("host memory");
    return at::empty({bytes}, at::kByte);
  }
  void side_follows_current() override { record_->push_back("side follows current"); }
  void on_side(const std::function<void()>& queue) override {
    record_->push_back("on side {");
    queue();
    record_->push_back("}");
  }
  std::shared_ptr<void> mark() override {
    record_->push_back("mark " + std::to_string(++marks_));
    return std::make_shared<int>(marks_);
  }
  void current_follows(const std::shared_ptr<void>& mark) override { say("current follows ", mark); }
  bool passed(const std::shared_ptr<void>& mark) override {
    say("is past ", mark);
    return keeps_up;
  }
  void wait(const std::shared_ptr<void>& mark) override { say("host waits for ", mark); }

  bool keeps_up = true;  // the device has done what it was given

 private:
  void say(const char* what, const std::shared_ptr<void>& mark) { record_->push_back(what + std::to_string(*static_cast<int*>(mark.get()))); }
  std::vector<std::string>* record_;
  int marks_ = 0;
};

}  // namespace diloco::testing
