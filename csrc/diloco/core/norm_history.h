// Keeps the norms of each learner's recent contributions, and decides whether a new one is an outlier.
// docs/reference/faults.md describes its effects.
#pragma once

#include <cstdint>
#include <deque>
#include <functional>
#include <map>
#include <optional>
#include <utility>
#include <vector>

#include "diloco/base/types.h"

namespace diloco {

// The norms of one contribution's tensors, and the facts that can explain their size.
struct UpdateNorm {
  struct Tensor {
    double norm = 0.0, numel = 0.0;
    std::uint32_t index = 0;  // in the layout
  };
  std::vector<Tensor> tensors;  // without buffers
  double steps = 1.0;
  std::uint64_t from = 0, to = 0;  // its range of its learner's tokens
  double rate = 0.0;               // its learner's learning rate; 0 if that is not known
  double stride = 0.0;             // how far its optimizer moves a weight in a step at full speed; 0 if that is not known
  double rate_scale = 1.0;         // the preset's factor on its learner's learning rate, which `stride` contains and `rate` does not
  double peak_stride = 0.0;        // at the top of the script's schedule, without that factor; 0 if that is not known

  double norm() const;
  double moved(std::size_t tensor) const;  // the root mean square over the tensor's elements
  double tokens_per_step() const { return static_cast<double>(to - from) / steps; }
  // The factor by which the other's norm may exceed this one's, given its steps, its batch size and its scaled learning rate.
  double scale_to(const UpdateNorm& other) const;
  // The factor by which the preset or the schedule has raised the other's learning rate. It is at least 1.
  double speed_up_to(const UpdateNorm& other) const;
};

class NormHistory {
 public:
  explicit NormHistory(std::function<bool(Incarnation)> connected) : connected_(std::move(connected)) {}

  // The other methods are about the contribution that was noted last for the learner and the fragment.
  void note(FragmentId p, Incarnation learner, UpdateNorm update);
  // Returns the ratio of its norm to the expected one if it is an outlier, and otherwise 0.
  double excess(FragmentId p, Incarnation learner) const;
  // A spike is the movement that Adam makes after one gradient that is far larger than all before. Returns the tensor with the largest
  // norm if no tensor has moved further than a spike would move it, and nothing otherwise.
  std::optional<std::uint32_t> spike_in(FragmentId p, Incarnation learner) const;
  void accept(FragmentId p, Incarnation learner, bool burst = false);
  void reject(FragmentId p, Incarnation learner);
  // Forgets the learners that left some rounds ago, but keeps one to compare a sole survivor with.
  void end_round(FragmentId p);
  // The learner goes on with a fresh optimizer.
  void restart(Incarnation learner);

  // Its last accepted contribution to some other fragment was a burst, and the two are not row ranges of one spike.
  bool bursts_beside(FragmentId p, Incarnation learner) const;
  // The fragment has had enough rounds for the start of a warm-up to be over.
  bool settled(FragmentId p) const;
  // On this fragment and most others, its contributions have jumped above the others' and stayed there, without being outliers.
  bool strays(FragmentId p, Incarnation learner) const;

 private:
  struct Track {
    UpdateNorm latest;
    std::deque<UpdateNorm> accepted;  // the last ones of its present optimizer, newest first
    bool burst = false;               // the newest of those was accepted although it was an outlier
    bool had_company = false;         // it has trained beside another learner
    unsigned above = 0;               // contributions in a row whose norm was clearly above the others'
    double lead = 1.0;                // its ratio to the others before those
    unsigned absent = 0;              // rounds and rejections since its learner left

    double announced_stride = 0.0;             // its own peak stride, whereas `latest` has the least of all learners
    std::optional<std::uint32_t> spike_in;     // of the newest accepted one, if that was a burst
    std::optional<double> accepted_rate;       // of the last accepted one; unlike `accepted`, it outlasts a restart
    std::optional<std::uint64_t> rejected_to;  // where a recent outlier of its learner ended, on any fragment

    double usual(const UpdateNorm& like) const;
    bool compares_with(const Track& gone) const;
  };
  struct Tracks {
    std::map<Incarnation, Track> by_learner;
    std::uint64_t rounds = 0;
  };

  std::vector<const Track*> peers_of(FragmentId p, const Track& own) const;
  bool stays_above(FragmentId p, Track& own) const;
  static std::vector<double> movement(const Tracks& tracks, Incarnation judged, const UpdateNorm& like, double share);
  double credible_stride(FragmentId p, const Track& own) const;
  double beyond_reach(FragmentId p, Incarnation learner) const;

  std::function<bool(Incarnation)> connected_;
  std::map<FragmentId, Tracks> fragments_;
};

}  // namespace diloco
