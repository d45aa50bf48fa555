#include <fmt/format.h>

#include <CLI/CLI.hpp>
#include <cstdio>
#include <iostream>
#include <nlohmann/json.hpp>
#include <string>

#include "diloco/base/errors.h"
#include "diloco/base/version.h"
#include "diloco/bench/fleet.h"

namespace diloco::bench {
namespace {

constexpr int kTrouble = 1, kBadArguments = 2;

struct Arguments {
  FleetOptions fleet;
  Seconds join_s = 60.0;
};

void describe(CLI::App& app, Arguments& arguments) {
  FleetOptions& fleet = arguments.fleet;
  app.add_option("--syncer", fleet.syncer, "Where the syncer listens")->type_name("HOST:PORT")->required();
  app.add_option("--learners", fleet.learners, fmt::format("Learners in this process, 1 to {} [default 1]",
                                                           FleetOptions::kMostLearners))->type_name("COUNT");
  app.add_option("--first", fleet.first, "Number of the first of them [default 0]")->type_name("NUMBER");
  app.add_option("--of", fleet.of, "Learners in the whole fleet [default 1]")->type_name("COUNT");
  app.add_option("--parameters", fleet.parameters, "Of the model [default 1048576]")->type_name("COUNT");
  app.add_option("--tensors", fleet.tensors, "Of the model, of equal size [default 2]")->type_name("COUNT");
  app.add_option("--step-s", fleet.step_s, "Length of a step of learner 0 [default 0.5]")->type_name("s");
  app.add_option("--spread", fleet.spread, "The last learner's step takes 1 + this as long [default 0]");
  app.add_option("--ledger-dir", fleet.ledger_dir, "Write a ledger file for each learner here [default none]")->type_name("DIR");
  app.add_option("--key-file", fleet.keys.own, "Their .secret file, allowed for light-* [default none]")->type_name("FILE");
  app.add_option("--syncer-key-file", fleet.keys.syncer, "The syncer's .public file [default none]")->type_name("FILE");
  app.add_option("--join-s", arguments.join_s, "How long joining may take [default 60]")->type_name("s");
  app.set_version_flag("--version", fmt::format("diloco {}", kVersion));
}

void say(const std::string& line) {
  std::puts(line.c_str());
  std::fflush(stdout);
}

int run(const Arguments& arguments) {
  std::string line;
  const auto one_line = [&] { std::getline(std::cin, line); };
  const auto all = [&] {
    while (std::getline(std::cin, line)) {
    }
  };
  const std::string report = run_fleet(arguments.fleet, arguments.join_s, [] { say(R"({"event": "ready"})"); }, one_line, all);
  nlohmann::json done = nlohmann::json::parse(report);
  done["event"] = "done";
  say(done.dump());
  return 0;
}

}  // namespace

int run_fleet_program(int argc, char** argv) {
  CLI::App app{"Light learners without a model, to load a syncer with; `diloco bench fleet` starts them."};
  app.name("diloco-fleet");
  Arguments arguments;
  try {
    describe(app, arguments);
    app.parse(argc, argv);
    return run(arguments);
  } catch (const CLI::Success& wanted) {  // --help, --version
    return app.exit(wanted);
  } catch (const CLI::Error& error) {
    std::fprintf(stderr, "diloco-fleet: error: %s; --help lists every option\n", error.what());
    return kBadArguments;
  } catch (const ConfigError& error) {
    std::fprintf(stderr, "diloco-fleet: error: %s\n", error.what());
    return kBadArguments;
  } catch (const std::exception& error) {
    std::fprintf(stderr, "diloco-fleet: error: %s\n", error.what());
    return kTrouble;
  }
}

}  // namespace diloco::bench
