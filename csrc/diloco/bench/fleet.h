// Load for a syncer: light learners. Each is the real learner (core, ZeroMQ transport, staging and adoption, ledger file)
// over parameters that nobody computes: a step is a wait of a given length, and what it changes is taken from a table of
// random numbers. No torch, no Python.
#pragma once

#include <cstdint>
#include <functional>
#include <string>

#include "diloco/base/types.h"
#include "diloco/transport/keys.h"

namespace diloco::bench {

struct FleetOptions {
  static constexpr unsigned kMostLearners = 8;  // of one process, so that a fleet is many processes, as learners are

  std::string syncer;                // "host:port"
  unsigned first = 0;                // number of the first learner here; their ids are "light-000", "light-001", ...
  unsigned learners = 1;             // here
  unsigned of = 1;                   // in the fleet
  std::uint64_t parameters = 1 << 20;
  std::uint32_t tensors = 2;         // matrices of equal size, parameters / tensors elements each
  Seconds step_s = 0.5;              // of learner 0
  double spread = 0.0;               // the last learner's step takes (1 + spread) * step_s, those between accordingly
  std::string ledger_dir;            // "" = no ledger files
  KeyFiles keys;                     // of all of them
};

// Joins all learners, calls `ready`, then `wait_for_start`; then they step, each on a thread of its own, until `wait_for_end`
// returns. The report, JSON text:
//   {"learners": [{"id", "steps", "tokens", "merged", "longest_boundary_s",
//                  "adopted": [[fragment, epoch, n, seconds since 1970], ...]}, ...]}
// Throws ConfigError for options that cannot work, TransportError if a learner cannot join within `join_s`.
std::string run_fleet(const FleetOptions& options, Seconds join_s, const std::function<void()>& ready,
                      const std::function<void()>& wait_for_start, const std::function<void()>& wait_for_end);

// The command line of the program `diloco-fleet`: prints {"event": "ready"}, waits for a line on stdin, steps until stdin
// is closed, prints {"event": "done", ...the report}. Exit status 0, 1 for trouble with the syncer, 2 for bad arguments.
int run_fleet_program(int argc, char** argv);

}  // namespace diloco::bench
