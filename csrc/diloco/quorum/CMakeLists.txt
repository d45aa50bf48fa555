diloco_layer(quorum SOURCES link_meter.cpp pacing.cpp quorum.cpp DEPENDS base fragment rule)
