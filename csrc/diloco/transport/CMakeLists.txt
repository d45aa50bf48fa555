diloco_layer(transport
  SOURCES allow_list.cpp connection_table.cpp endpoint.cpp frame_check.cpp greeting.cpp keys.cpp
          send_buffer.cpp tcp_bytes.cpp turned_away.cpp zap_handler.cpp zmq_client.cpp zmq_common.cpp zmq_server.cpp
  DEPENDS base wire
  LIBS diloco::zmq Threads::Threads)
set_source_files_properties(keys.cpp PROPERTIES SKIP_UNITY_BUILD_INCLUSION ON)  # endpoint.cpp has a refuse() too.
