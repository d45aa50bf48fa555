diloco_layer(fragment
  SOURCES layout.cpp natural_order.cpp rows.cpp merge_kinds.cpp balanced.cpp plan.cpp payload_layout.cpp schedule.cpp
          explain.cpp box_runs.cpp part.cpp buffers.cpp
  DEPENDS base kernels
  LIBS fmt::fmt)
