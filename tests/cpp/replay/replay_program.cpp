// Replays a tape with the instruction set this file's target is compiled for: PROGRAM EVENT_LOG FOLDER THREADS
// Prints how many versions were made again; exit status 1 with the line and what is wrong if one is not the same.
#include <cstdio>
#include <fstream>
#include <string>

#include "diloco/replay/replay.h"

int main(int argc, char** argv) {
  if (argc != 4) return 2;
  std::ifstream tape(argv[1]);
  diloco::Replay replay(argv[2], static_cast<unsigned>(std::stoul(argv[3])));
  unsigned number = 0, same = 0;
  for (std::string line; std::getline(tape, line);) {
    ++number;
    const diloco::Replayed done = replay.take(line);
    if (done.kind == diloco::Replayed::Kind::kSame) ++same;
    if (done.text.empty()) continue;
    std::printf("line %u: %s\n", number, done.text.c_str());
    return 1;
  }
  std::printf("%u\n", same);
  return same > 0 ? 0 : 1;
}
