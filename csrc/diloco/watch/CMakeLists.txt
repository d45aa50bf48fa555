# The files of the page become string constants, so that the program is all that a user has to copy.
foreach(kind IN ITEMS html css js)
  file(READ page/dashboard.${kind} page_${kind})
  set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS page/dashboard.${kind})
endforeach()
configure_file(page/page.cpp.in page.cpp @ONLY)

diloco_layer(watch
  SOURCES joined_status.cpp run_state.cpp limit.cpp rates.cpp run_view.cpp record.cpp prometheus.cpp http_server.cpp http_client.cpp
          notes.cpp curves.cpp snapshot_finder.cpp dashboard.cpp ${CMAKE_CURRENT_BINARY_DIR}/page.cpp
  DEPENDS base fragment storage transport wire
  LIBS fmt::fmt nlohmann_json::nlohmann_json diloco::event
  PUBLIC_LIBS Threads::Threads)
