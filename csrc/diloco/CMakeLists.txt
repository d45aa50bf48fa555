# The torch-free layers, in dependency order: each may use only layers above it in this list.
set(DILOCO_TORCH_FREE_LAYERS
  base kernels fragment codec outer wire merge quorum core storage transport sim lab syncer replay learner bench)
foreach(layer IN LISTS DILOCO_TORCH_FREE_LAYERS)
  add_subdirectory(${layer})
endforeach()
if(DILOCO_BUILD_PYTHON)
  add_subdirectory(torch)
endif()
