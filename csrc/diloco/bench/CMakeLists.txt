# The two workloads that `diloco doctor` times belong to the library. All others belong to the laboratory.
diloco_layer(doctor SOURCES sync.cpp codec.cpp DEPENDS base kernels fragment codec merge)

diloco_layer(bench SOURCES memory.cpp merge.cpp staging.cpp curve.cpp
  DEPENDS base kernels fragment codec merge core transport learner LIBS fmt::fmt diloco::zmq Threads::Threads)
# As kernels/ are built: a yardstick must not be slower for want of a flag.
set_source_files_properties(memory.cpp PROPERTIES COMPILE_OPTIONS "-O3;-ffp-contract=off")

# The load of `diloco bench fleet`: a program of its own, so that its learners are processes without torch.
add_executable(diloco-fleet fleet_main.cpp fleet.cpp fleet_program.cpp)
set_source_files_properties(fleet_program.cpp PROPERTIES COMPILE_OPTIONS -O0)  # It only parses the command line.
target_link_libraries(diloco-fleet PRIVATE diloco_flags fmt::fmt nlohmann_json::nlohmann_json CLI11::CLI11)
diloco_link_first(diloco-fleet base kernels fragment codec outer wire merge rule quorum core transport learner)
