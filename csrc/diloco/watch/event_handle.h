// Owns an object of libevent.
#pragma once

#include <memory>

#include "diloco/base/errors.h"

namespace diloco::watch {

template <class T>
using EventHandle = std::unique_ptr<T, void (*)(T*)>;

// Throws TransportError if libevent could not make it.
template <class T>
EventHandle<T> owned(T* object, void (*free)(T*)) {
  if (object == nullptr) throw TransportError("HTTP: out of memory or file descriptors; raise the limit with `ulimit -n`");
  return {object, free};
}

}  // namespace diloco::watch
