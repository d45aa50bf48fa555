// The reading end of parcels (core/parcel_desk.h): a connection of its own to the syncer, one parcel at a time. Blocking; one
// thread. Every method throws TransportError if the connection ends, or with the reason if what was asked for is declined.
#pragma once

#include <cstdint>
#include <functional>
#include <optional>
#include <string>

#include "diloco/client/monitor_line.h"

namespace diloco {

class ParcelLine {
 public:
  // `patience_s`: how long the syncer may be silent when it is the one to answer.
  ParcelLine(const std::string& endpoint, Seconds patience_s, const KeyFiles& keys);

  // One of these two comes first; both give the JSON of docs/reference/protocol.md. A snapshot is held until this object ends.
  std::string donors_for(Incarnation recipient);
  std::string begin_snapshot(std::uint32_t colour = 0);  // 0: a new one; else the one that the first shard has begun

  // Gives up the parcel before it. `holder` 0: the syncer itself.
  void ask(Incarnation holder, std::uint16_t part, std::string name);
  // The next chunk, its checksum and place verified; nullopt if none came within `wait_s`.
  std::optional<InFrame> next(Seconds wait_s);
  bool whole() const { return total_ == received_; }
  // All of a parcel of the syncer's own. `while_waiting` is called several times a second, and may throw.
  BufferPtr read(std::string name, const std::function<void()>& while_waiting);

 private:
  std::string exchange(MessageType type, Incarnation incarnation, std::uint32_t colour = 0);
  std::optional<InFrame> answer(MessageType type, Seconds wait_s);
  void grant(std::string name);
  [[noreturn]] void throw_silent() const;

  MonitorLine line_;
  const Seconds patience_s_;
  Header asked_;
  std::uint64_t received_ = 0;
  std::optional<std::uint64_t> total_;  // from the first chunk on
};

}  // namespace diloco
