diloco_layer(merge
  SOURCES arrival_screen.cpp weights.cpp mean_merge.cpp members.cpp rda_merge.cpp next_state.cpp run_merge.cpp image.cpp init_fragment.cpp
          merge_job.cpp content_sums.cpp iso.cpp newton_schulz.cpp buffer_merge.cpp host_merge.cpp
  DEPENDS base kernels fragment codec outer
  LIBS fmt::fmt)

# No loops over elements here (kernels/ has them), but f64 scales that must be the same on every machine.
target_compile_options(diloco_merge PRIVATE -ffp-contract=off)
