# An in-process network with scripted faults, behind the interface of the transport layer.
target_sources(diloco_core_tests PRIVATE inproc.cpp inproc_client.cpp inproc_server.cpp)
