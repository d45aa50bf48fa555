diloco_layer(learner
  SOURCES learner.cpp training_thread.cpp io_thread.cpp island_boundary.cpp mover.cpp mover_stage.cpp mover_adopt.cpp
  pieces.cpp device_mover.cpp host_worker.cpp shared_anchors.cpp staging_threads.cpp ledger_file.cpp giving.cpp
  loads.cpp host_passes.cpp kernel_passes.cpp mover_buffers.cpp
  DEPENDS base kernels fragment codec wire core transport
  LIBS fmt::fmt
  PUBLIC_LIBS Threads::Threads)
