# diloco_address_sanitizer_tests(<program> <layer> ...): the ctest entries of a program with AddressSanitizer.
#
# Such a program has so much data for its checks that it takes longer to start and end than most tests take. So the tests of
# the named layers, which use no threads or sockets of the product, share a few processes. Every other test has its own.
function(diloco_address_sanitizer_tests program)
  # One or two seeds of what is random, and none of the long runs that only gather statistics.
  set(left_out Seeds/*/??* Parts/*/??*
    SlowLinks.LittleMore* SlowLinks.RoundsAreComplete* Feedback.ChangesOnly* Feedback.FewBits* Hostile.ALifeThatIsOverCostsLittle*
    SlowLinks.EquationThree* SlowLinks.OneSlowLink* SlowLinks.TheInterval* QuorumCases.AsynchronousMomentum* LabDecoupled.AQuorumOfAll*
    Parts/RandomScenarios.*/1 Seeds/RandomShardScenarios.*/1)
  foreach(seed RANGE 2 9)
    list(APPEND left_out Seeds/*/${seed} Parts/*/${seed})
  endforeach()
  list(JOIN left_out ":" left_out)

  file(GLOB sources RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} */*_test.cpp)
  foreach(source IN LISTS sources)
    file(STRINGS ${source} suites REGEX "^TEST(_F|_P)?\\(")
    list(TRANSFORM suites REPLACE "^[A-Z_]+\\(([A-Za-z0-9_]+),.*" "\\1.*:*/\\1.*")
    list(FILTER suites INCLUDE REGEX "^[A-Za-z0-9_]+\\.\\*:")
    cmake_path(GET source PARENT_PATH layer)
    if(layer IN_LIST ARGN)
      list(APPEND together ${suites})
    else()
      list(APPEND apart ${suites})
    endif()
  endforeach()
  list(REMOVE_DUPLICATES together)
  list(REMOVE_ITEM together ${apart})
  list(JOIN together ":" together)

  foreach(share RANGE 15)
    add_test(NAME ${program}_${share} COMMAND ${program} --gtest_brief=1 "--gtest_filter=${together}-${left_out}")
    set_tests_properties(${program}_${share} PROPERTIES ENVIRONMENT "GTEST_TOTAL_SHARDS=16;GTEST_SHARD_INDEX=${share}"
      COST 1 TIMEOUT 900 FAIL_REGULAR_EXPRESSION " 0 tests from")
  endforeach()
  gtest_discover_tests(${program} TEST_FILTER "-${together}:${left_out}" PROPERTIES TIMEOUT 300 DISCOVERY_TIMEOUT 30)
  target_link_options(${program} PRIVATE -no-pie)  # That data then needs no relocation.
endfunction()
