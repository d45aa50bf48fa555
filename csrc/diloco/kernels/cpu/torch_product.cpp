#include "diloco/kernels/torch_product.h"

#include <dlfcn.h>
#include <sys/stat.h>
#include <unistd.h>

#include <cstdlib>
#include <filesystem>
#include <stdexcept>
#include <vector>

#include "diloco/kernels/matmul.h"

namespace diloco::kernels {
namespace {

namespace fs = std::filesystem;

constexpr const char* kLibrary = "libtorch_cpu.so";

// The file with this code, which is diloco/bin/diloco-syncer or a module in diloco/.
fs::path own_file() {
  Dl_info info{};
  const bool named = ::dladdr(reinterpret_cast<const void*>(&own_file), &info) != 0 && info.dli_fname != nullptr;
  return named && fs::path(info.dli_fname).extension() == ".so" ? fs::path(info.dli_fname) : fs::read_symlink("/proc/self/exe");
}

// It looks beside the package, and then where the build found torch, as an editable install needs.
fs::path find_library() {
  fs::path package = own_file().parent_path();
  if (package.filename() == "bin") package = package.parent_path();
  const fs::path beside = package.parent_path() / "torch" / "lib" / kLibrary;
  if (package.filename() == "diloco" && fs::exists(beside)) return beside;
#ifdef DILOCO_TORCH_ROOT
  // A wheel takes that path to other machines, where it may belong to another user.
  const fs::path of_build = fs::path(DILOCO_TORCH_ROOT) / "lib" / kLibrary;
  if (struct stat file{}; ::stat(of_build.c_str(), &file) == 0 && (file.st_uid == 0 || file.st_uid == ::geteuid())) return of_build;
#endif
  throw std::runtime_error("no torch is installed beside diloco");
}

// `given` is the user's path, if there is one.
void* open_library(const char* given) {
  void* library = given != nullptr ? nullptr : ::dlopen(kLibrary, RTLD_LAZY | RTLD_NOLOAD);
  if (library == nullptr) library = ::dlopen(given != nullptr ? given : find_library().c_str(), RTLD_LAZY);
  if (library == nullptr) throw std::runtime_error(::dlerror());  // NOLINT(concurrency-mt-unsafe)
  return library;
}

// A C++ name spells out the types of the arguments, so a torch that has changed them is refused here.
template <typename Function>
Function function_of(void* library, const std::string& name) {
  void* const found = ::dlsym(library, ("_ZN2at6native7cpublas" + name).c_str());
  if (found == nullptr) throw std::runtime_error("this torch lacks the function at::native::cpublas::" + name);
  return reinterpret_cast<Function>(found);
}

// Every processor with AMX has these instructions too.
enum class Bf16Vectors { kNone, kSlow, kFast };

// Those of an Intel core multiply no faster than f32 does.
Bf16Vectors bf16_vectors() {
#ifdef __x86_64__
  if (__builtin_cpu_supports("avx512bf16")) return __builtin_cpu_is("amd") ? Bf16Vectors::kFast : Bf16Vectors::kSlow;
#endif
  return Bf16Vectors::kNone;
}

// Small integers give the same result in every type and order. The sizes have whole and partial tiles, and several slices of the depth.
bool multiplies_rightly(const TorchProduct& product) {
  constexpr std::size_t kRows = 203, kDepth = 601;
  std::vector<float> values(kRows * kDepth), own(kRows * kRows), found(own.size());
  for (std::size_t i = 0; i < values.size(); ++i) values[i] = static_cast<float>(i * i % 17) - 8.0F;
  const auto a = MatrixView::row_major(values.data(), kRows, kDepth), b = MatrixView::row_major(values.data(), kDepth, kRows);
  Matmul matmul;
  matmul.product(a, b, own.data(), serially);
  matmul.use(&product);
  matmul.product(a, b, found.data(), serially);
  return !product.failed && found == own;
}

const TorchProduct* load() {
  const char* given = std::getenv("DILOCO_TORCH_LIBRARY");  // NOLINT(concurrency-mt-unsafe)
  if (given != nullptr && *given == '\0') given = nullptr;
  if (given == nullptr && bf16_vectors() == Bf16Vectors::kNone) return nullptr;
  void* const library = open_library(given);
  static TorchProduct product;
  product.multiply = function_of<decltype(product.multiply)>(library, "6brgemmEllllllbPKN3c108BFloat16ES5_Pfb");
  product.release = function_of<decltype(product.release)>(library, "14brgemm_releaseEb");
  constexpr std::int8_t kBFloat16 = 15;  // of c10::ScalarType
  const bool amx = function_of<bool (*)(std::int8_t)>(library, "10could_packEN3c1010ScalarTypeE")(kBFloat16);
  if (!amx && bf16_vectors() != Bf16Vectors::kFast) return nullptr;
  if (!multiplies_rightly(product)) throw std::runtime_error("it has failed a check with known numbers");
  return &product;
}

}  // namespace

const TorchProduct* torch_product() {
  static const TorchProduct* const product = load();
  return product;
}

}  // namespace diloco::kernels
