// Moves the numbers: parameters, anchors and payloads. Knows the store's tensor order; plans and payloads use the
// run's, which may be another, so tensors meet by name.
//
// stage() and adopt() are one pass each over tensors that are dense in memory: every value is read and written once, in
// pieces that stay in the cache for all that is done with them, on the threads that the caller lends. What comes out does
// not depend on how many there are. Nothing is allocated once every fragment has been staged and adopted. Tensors on a
// device are handed to a DeviceMover.
//
// The anchors are written by adopt() on the training thread and those threads, and read by read_anchor() on whichever
// thread feeds the core; a mutex held for one fragment at a time keeps them apart.
#pragma once

#include <atomic>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <span>
#include <string>
#include <unordered_map>
#include <vector>

#include "diloco/base/parallel.h"
#include "diloco/learner/device_mover.h"
#include "diloco/learner/pieces.h"
#include "diloco/learner/shared_anchors.h"

namespace diloco {

class Mover {
 public:
  // Copies the parameters into the anchors. Throws ConfigError if the layout is not usable.
  // `shared`, if given, has the anchors, and the store has this rank's rows of them.
  explicit Mover(std::shared_ptr<ParameterStore> store, Parallel parallel = serially, std::shared_ptr<SharedAnchors> shared = nullptr);

  const ParameterStore& store() const { return *store_; }
  Digest digest_of_anchors();  // before any other thread uses them
  std::uint64_t anchor_bytes() const;

  // The store has further tensors: copies them into anchors of their own. Throws ConfigError if the layout is not usable.
  // Returns how many there were before. Training thread, while no other one uses the mover.
  std::size_t grow();
  // Begins to use the store's ring. False if it has none, or that is in use already. Training thread, between boundaries.
  bool use_ring();

  // Appends the payload's segments. Throws std::logic_error for a tensor the store does not have.
  void append_pieces(const Layout& run, const PayloadLayout& payload, std::vector<Piece>* out) const;
  // Copies bytes [offset, offset + out.size()) of the anchor payload.
  void read_anchor(const Layout& run, const PayloadLayout& payload, std::uint64_t offset, std::span<std::byte> out);

  // One tensor's anchor, dense; of shared anchors with the rows of all ranks. Any thread.
  void copy_anchor(std::uint32_t tensor, float* out);
  void write_anchor(std::uint32_t tensor, std::span<const float> values);
  // anchor - local in the precision of the tensor, dense. Training thread.
  void copy_displacement(const TensorRows& slice, float* out);

  // Training thread. Returns the bytes that had to be read and written. Of tensors on a device it only begins the copies, as the
  // values are now: until finish() `out` and `image` must live, and are not to be looked at.
  std::uint64_t stage(std::span<const StageInto> payloads);
  bool under_way() const { return device_ && device_->under_way(); }
  void finish() {
    if (device_) device_->finish();
  }
  // `image` pieces describe the image or change (or, for a re-adoption without one, any payload of the fragment); `sent`
  // those of the contribution, same tensors in the same order, or none.
  // `part_of_change`, if given, decodes the image first. Returns the bytes that had to be read and written.
  std::uint64_t adopt(const AdoptFragment& given, Pieces image, Pieces sent, const PartOfChange* part_of_change = nullptr);

  // Around the adoptions of a boundary into shared anchors: the meetings of shared_anchors.h. The worker of the device holds `late` ones.
  void begin_adopting(bool late, const std::function<void()>& interrupted);
  void end_adopting(bool late);

  DeviceMover* device() const { return published_device_; }  // null if the store has no ring
  // The pieces that are on its device. `sent` is empty, or has the same tensors in the same order.
  std::vector<DeviceMover::Item> device_items(Pieces pieces, Pieces sent = {});

 private:
  struct Anchor {
    float* values = nullptr;
    std::uint64_t numel = 0;
  };
  // Bytes [begin, end) of a payload: whole chunks, if there are checksums.
  struct Window {
    const StageInto* into = nullptr;
    std::size_t locals = 0;  // place in locals_ of that of its first piece
    std::uint64_t begin = 0, end = 0;
    bool sums = true;  // checksums are taken now
    bool finite = true;
  };
  // Elements [first, first + count) of a piece that is encoded in blocks: whole blocks of it.
  struct Blocks {
    const StageInto* into = nullptr;
    const Piece* piece = nullptr;
    const float* local = nullptr;  // of the piece
    std::uint64_t first = 0, count = 0;
    bool finite = true;
  };
  std::unique_lock<std::mutex> lock_anchors();  // and brings them up to date
  float* allocate_anchors(std::uint64_t numel);
  void await_meeting(HostWorker::Job meeting);
  float* anchor(std::uint32_t tensor) { return anchor_of_[tensor].values; }
  float* anchor(const Piece& piece) { return anchor(piece.tensor) + piece.first; }
  float* origin(const Piece& piece) { return piece.buffer ? zeros_ : anchor(piece); }  // a contribution is this minus the local values
  void add_buffers(std::uint32_t first);
  void adopt_buffer(const AdoptFragment& action, const Piece& image, const Piece* sent, const ParameterStore::BufferAdoption& adoption);
  float* dense(const Piece& piece);  // null if its tensor is not
  const float* values(const ConstBufferPtr& payload, const Piece& piece, BufferPtr* buffer);
  static float* scratch(BufferPtr* buffer, std::uint64_t numel);
  bool encode_run(const StageInto& into, const Piece& piece, const float* local, std::uint64_t first, std::uint64_t count, std::byte* out);
  void add_windows(const StageInto& into, std::size_t locals, bool sums);
  void write_windows();
  void write(Window& window);
  void adopt_by_store(const AdoptFragment& action, const Piece& image, const Piece* sent);

  std::shared_ptr<ParameterStore> store_;
  Parallel parallel_;
  std::unordered_map<std::string, std::uint32_t> index_;  // by name and by alias
  std::vector<Anchor> anchor_of_;                         // per store tensor, in anchors_
  std::vector<BufferPtr> anchors_;                        // one, and one for each growth
  std::vector<std::span<std::byte>> pages_;               // of all anchors, for a device to pin
  std::shared_ptr<SharedAnchors> shared_;                 // in place of anchors_
  std::atomic<HostWorker::Job> begun_ = 0, last_meeting_ = 0;  // late ones: the last begin_adopting(), and the last of both kinds
  std::mutex anchor_mutex_;
  BufferPtr next_scratch_, sent_scratch_;  // largest piece; made when first needed, which dense tensors never do

  struct HeldBuffer {
    std::vector<float> global;  // as its anchor, which the training thread cannot read without waiting for the worker of a device
    bool adopted = false;
  };
  std::unordered_map<std::uint32_t, HeldBuffer> buffers_;  // by store tensor
  float* zeros_ = nullptr;                                 // in anchors_, as long as the largest buffer

  // Kept for their memory.
  std::vector<const float*> locals_;  // one for each piece; null where it has been written before
  std::vector<Blocks> blocks_;
  std::vector<Window> windows_;
  std::vector<AdoptRun> runs_;

  std::atomic<DeviceMover*> published_device_ = nullptr;  // device_, for other threads that do not hold the anchor mutex
  std::unique_ptr<DeviceMover> device_;  // last: its worker uses the anchors
};

}  // namespace diloco
