# The torch-free layers, in dependency order: each may use only layers above it in this list.
set(DILOCO_TORCH_FREE_LAYERS
  base kernels fragment codec outer wire merge quorum core storage transport sim lab client watch syncer replay learner bench)
foreach(layer IN LISTS DILOCO_TORCH_FREE_LAYERS)
  add_subdirectory(${layer})
endforeach()
if(DILOCO_BUILD_PYTHON)
  add_subdirectory(torch)
endif()

# Most of the time of these goes into the same headers (JSON, fmt, torch), so their sources are compiled ten at a time. Names in
# their anonymous namespaces must differ from file to file. Sanitizer builds are seldom incremental, and take a whole layer at a time.
set(batch_size 10)
if(DILOCO_SANITIZE)
  set(batch_size 0)
endif()
foreach(layer IN ITEMS base fragment codec wire merge quorum core storage transport sim lab client watch syncer replay learner bench torch)
  if(TARGET diloco_${layer})
    set_target_properties(diloco_${layer} PROPERTIES UNITY_BUILD ON UNITY_BUILD_BATCH_SIZE ${batch_size})
  endif()
endforeach()
foreach(layer IN ITEMS storage lab client watch syncer replay torch)
  if(TARGET diloco_${layer})
    target_compile_options(diloco_${layer} PRIVATE ${DILOCO_RARELY_RUN})
  endif()
endforeach()
