// For ThreadSanitizer only. libzmq has libsodium decrypt a message, and hands it over through queues that the sanitizer cannot
// see. Of code that is not instrumented it keeps one frame, so that write would seem to be nobody's but libsodium's. With this
// function in between, its stack names libzmq, like the rest of libzmq's work (tsan.supp).
#include <dlfcn.h>

using Byte = unsigned char;

extern "C" [[gnu::visibility("default")]] int crypto_box_open_easy_afternm(Byte* plain, const Byte* box, unsigned long long size,
                                                                           const Byte* nonce, const Byte* key) {
  static const auto real = reinterpret_cast<decltype(&crypto_box_open_easy_afternm)>(::dlsym(RTLD_NEXT, __func__));
  return real(plain, box, size, nonce, key);
}
