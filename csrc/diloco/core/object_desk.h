// Serves a learner's objects (wire/objects.h): moments for a learner that returns, and its part of a snapshot. The desk takes a request,
// its owner makes the object when it has the time, and the pieces leave as the syncer asks for them. It is pure, and has one owner.
#pragma once

#include <cstdint>
#include <map>
#include <span>
#include <string>
#include <vector>

#include "diloco/wire/objects.h"

namespace diloco {

struct WantedObject {
  std::uint64_t ticket = 0;
  std::string name;            // It may be any bytes.
  std::uint32_t snapshot = 0;  // the id of the snapshot that it belongs to, or 0 if a learner asks
};

// The frames that it returns go back to the syncer.
class ObjectDesk {
 public:
  static constexpr std::size_t kMostRequests = 256;  // Further ones are declined.
  static constexpr std::size_t kMostObjects = 4;     // that are made and not sent to their end. Further requests wait.

  // A request with a known id extends the range of the first one, or cancels it.
  std::vector<OutFrame> on_request(const Header& header, std::span<const std::byte> body);
  // Lists what the owner should make now, the oldest first.
  std::vector<WantedObject> wanted() const;
  // Both do nothing if the reader has gone meanwhile.
  std::vector<OutFrame> give(std::uint64_t ticket, ConstBufferPtr object);
  std::vector<OutFrame> decline(std::uint64_t ticket, const std::string& why);
  void clear() { entries_.clear(); }

 private:
  struct Entry {
    Header header;
    ObjectRequest unsent;
    ConstBufferPtr object = nullptr;

    OutFrame reply(ObjectOutcome outcome, const std::string& why = {}) const;
  };
  std::vector<OutFrame> send(std::uint64_t ticket);

  std::map<std::uint64_t, Entry> entries_;  // by ticket
};

}  // namespace diloco
