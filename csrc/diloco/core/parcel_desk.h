// The giving end of DONOR_REQUEST and DONOR_CHUNK. A parcel is any bytes that somebody asks for by name: moments for a learner
// that returns, a process's part of a snapshot. The desk takes the request, its owner makes the parcel when it has the time, and
// the chunks leave as the reader's credit allows. Pure, like the cores; one owner.
#pragma once

#include <cstdint>
#include <map>
#include <span>
#include <string>
#include <vector>

#include "diloco/wire/frame.h"

namespace diloco {

struct ParcelRequest {
  std::uint64_t ticket = 0;
  std::string name;            // as the reader wrote it: any bytes
  std::uint32_t snapshot = 0;  // colour of the snapshot that an operator is collecting; 0: a learner asks
};

// Frames that are returned go back to where the requests come from.
class ParcelDesk {
 public:
  static constexpr std::size_t kMostRequests = 256;  // further ones are declined
  static constexpr std::size_t kMostParcels = 4;     // made and not sent to their end; further requests wait

  // With a name a request, without one more credit for it, with kDonorEnd its end.
  std::vector<OutFrame> on_request(const Header& header, std::span<const std::byte> name);
  // What the owner should make now, oldest first.
  std::vector<ParcelRequest> wanted() const;
  // Both do nothing if the reader has gone meanwhile.
  std::vector<OutFrame> give(std::uint64_t ticket, ConstBufferPtr parcel);
  std::vector<OutFrame> decline(std::uint64_t ticket, const std::string& why);
  void clear() { entries_.clear(); }  // the connection is over

 private:
  struct Entry {
    Header asked;  // `offset`: the credit
    std::string name;
    ConstBufferPtr parcel;
    std::uint64_t sent = 0;
  };
  std::vector<OutFrame> send(std::uint64_t ticket);

  std::map<std::uint64_t, Entry> entries_;  // by ticket
};

// The answer to `request` that says why no parcel, or no more of it, will come.
OutFrame no_parcel(const Header& request, const std::string& why);

}  // namespace diloco
