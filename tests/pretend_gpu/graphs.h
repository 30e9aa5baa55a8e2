// Graphs of the simulated GPU. backend.cpp includes this file after the race detector, on which it builds.
//
// A capture records each kernel with the addresses of its tensors, and a replay runs the kernels on those addresses.
// Only a CPU kernel knows the shapes of its results, so a capture runs it too, on shadows: private copies of the memory
// blocks. The blocks themselves keep their contents, and new floating-point results are NaN until the first replay.
//
// Not simulated: reuse of memory within a pool, and the check that forked streams rejoin a capture.

using Tensors = std::vector<at::Tensor>;
using Repeat = std::function<void(const Tensors& reads, const Tensors& writes)>;  // takes CPU aliases

constexpr auto NOT_PERMITTED = "CUDA error: operation not permitted when stream is capturing";

void free_block(void* base);

struct Node { std::string operation; Tensors reads, writes; Repeat repeat; };

struct Capture {
  uint64_t id;
  c10::Stream stream;
  std::vector<Node> nodes{};
  std::set<void*> blocks{};  // stay mapped while the graph exists, even if their tensors are freed
  std::atomic<bool> is_invalid{false};

  ~Capture() {
    Lock lock(g_mutex);
    for (void* base : blocks) {
      auto& block = g_blocks.at(base);
      if (--block.graphs > 0) continue;
      block.shadow = {};
      if (block.is_freed) free_block(base);
    }
  }
};

thread_local Capture* t_capture = nullptr;  // the capture that this thread has begun
auto& g_capturing = *new std::map<int64_t, std::shared_ptr<Capture>>;  // by stream; not destroyed after Python exits
uint64_t g_captures_begun = 0;
std::atomic<uint64_t> g_captures{0}, g_replays{0};

Capture* capture_on(const c10::Stream& stream) {
  Lock lock(g_mutex);
  auto found = g_capturing.find(key_of(stream));
  return found == g_capturing.end() ? nullptr : found->second.get();
}

// As on CUDA, an error invalidates the capture, so ending it raises too.
void invalidate(Capture* capture, const std::string& message) {
  capture->is_invalid = true;
  TORCH_CHECK(false, message);
}

void forbid_in_capture(const std::string& action, Capture* capture = nullptr) {
  if (!capture) capture = t_capture;
  if (capture) invalidate(capture, std::string(NOT_PERMITTED) + " (" + action + ")");
}

// Return the capture that records the stream's kernels, or null if they run now.
Capture* recording(const c10::Stream& stream) {
  if (t_capture && t_capture->stream.device() != stream.device()) forbid_in_capture("work on another GPU");
  return capture_on(stream);
}

// Handle a stream's wait for an event of the capture `id`, or of none if that is 0. Return whether a capture is involved.
bool wait_in_capture(const c10::Stream& stream, uint64_t id) {  // the caller holds the lock
  if (auto* own = capture_on(stream)) {
    if (own->id != id) invalidate(own, "CUDA error: dependency created on uncaptured work in another stream");
    return true;
  }
  for (auto& [_, capture] : g_capturing) {
    if (capture->id != id) continue;
    if (stream.device() != capture->stream.device()) forbid_in_capture("work on another GPU", capture.get());
    if (stream.id() == 0)
      invalidate(capture.get(), "CUDA error: operation would make the legacy stream depend on a capturing blocking stream");
    g_capturing[key_of(stream)] = capture;  // the waiting stream joins the capture
    return true;
  }
  return false;
}

at::Tensor cpu_tensor(c10::Storage storage, const at::Tensor& like) {
  auto t = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(c10::DispatchKey::CPU), like.dtype());
  t.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  if (like.unsafeGetTensorImpl()->is_wrapped_number()) t.unsafeGetTensorImpl()->set_wrapped_number(true);
  return t;
}

// Return a CPU tensor with the same address. It keeps host memory alive, but not device memory.
at::Tensor alias_of(const at::Tensor& t) {
  if (!t.defined()) return t;
  if (t.is_cpu()) return cpu_tensor(t.storage(), t);
  return cpu_tensor({c10::Storage::use_byte_size_t(), t.storage().nbytes(), c10::DataPtr(address(t), c10::Device(c10::kCPU)), nullptr, false}, t);
}

at::Tensor shadow_of(const at::Tensor& t) {
  c10::Storage shadow;
  {
    Lock lock(g_mutex);
    auto* block = block_of(t);
    TORCH_CHECK(block, "a captured tensor has no memory on the simulated GPU");
    if (!block->shadow) {
      block->shadow = c10::Storage(c10::Storage::use_byte_size_t(), block->size, c10::GetDefaultCPUAllocator(), false);
      if (block->size) std::memcpy(block->shadow.mutable_data(), address(t), block->size);
    }
    shadow = block->shadow;
  }
  return cpu_tensor(std::move(shadow), t);
}

void record_kernel(Capture& capture, const std::string& operation, const Tensors& reads, const Tensors& writes, Repeat repeat) {
  Node node{operation, {}, {}, std::move(repeat)};
  for (auto& t : reads) node.reads.push_back(alias_of(t));
  for (auto& t : writes) node.writes.push_back(alias_of(t));
  Tensors results;
  {
    Lock lock(g_mutex);
    for (auto* tensors : {&node.reads, &node.writes})
      for (auto& t : *tensors)
        if (auto* block = block_of(t); block && capture.blocks.insert(address(t)).second) block->graphs++;
    for (auto& t : node.writes)
      if (auto* block = block_of(t); block && block->capture == capture.id && t.is_floating_point()) results.push_back(t);
  }
  for (auto& t : results) t.fill_(std::numeric_limits<double>::quiet_NaN());
  capture.nodes.push_back(std::move(node));
}

class Graph {
  std::shared_ptr<Capture> capture_;
  bool is_complete_ = false;

 public:
  uint64_t begin(const c10::Stream& stream) {
    TORCH_CHECK(!capture_, "This CUDAGraph instance already owns a captured graph. To capture a new graph, create a new instance.");
    TORCH_CHECK(stream.id() != 0, "CUDA graphs must be captured on a non-default stream. (However, after capture, it's ok to replay them on the default stream.)");
    Lock lock(g_mutex);
    TORCH_CHECK(!t_capture && !capture_on(stream), NOT_PERMITTED, " (beginning another capture)");
    capture_.reset(new Capture{++g_captures_begun, stream});
    g_capturing[key_of(stream)] = capture_;
    t_capture = capture_.get();
    return capture_->id;
  }

  void end(const c10::Stream& stream) {
    TORCH_CHECK(capture_ && t_capture == capture_.get(), "capture_end() needs a capture that this thread has begun on this graph");
    TORCH_CHECK(stream == capture_->stream, "Capture must end on the same stream it began on.");
    t_capture = nullptr;
    {
      Lock lock(g_mutex);
      std::erase_if(g_capturing, [&](auto& entry) { return entry.second == capture_; });
    }
    is_complete_ = !capture_->is_invalid;
    TORCH_CHECK(is_complete_, "CUDA error: operation failed due to a previous error during capture");
    g_captures++;
  }

  void replay(const c10::Stream& stream) {
    TORCH_CHECK(is_complete_, "Called CUDAGraph::replay without a preceding successful capture.");
    forbid_in_capture("a replay", capture_on(stream));
    auto capture = capture_;
    {
      Lock lock(g_mutex);  // On CUDA, a graph keeps only its own pool alive.
      for (void* base : capture->blocks)
        if (auto& block = g_blocks.at(base); g_watching && block.is_freed && !block.capture)
          g_hazards[tag_of(block.tag) + " | freed, and then used by a replay on " + name_of(key_of(stream))]++;
    }
    at::AutoDispatchBelowADInplaceOrView below_autograd;
    c10::impl::ExcludeDispatchKeyGuard no_python(c10::autocast_dispatch_keyset | c10::python_ks);
    for (auto& node : capture->nodes) {
      node.repeat(node.reads, node.writes);
      launch(stream, node.operation, node.reads, node.writes, false);
    }
    g_replays++;
  }

  void reset() {
    is_complete_ = false;
    capture_.reset();
  }
};

// ---------------------------------------------------------------- random numbers
// Each device's generator, or null for the CPU's default. Copying a Generator can acquire the GIL, unlike its pointer.
auto& g_generators = *new std::map<int, std::shared_ptr<at::Generator>>;

std::optional<at::Generator> generator_of(int device) {
  std::shared_ptr<at::Generator> generator;
  { Lock lock(g_mutex); generator = g_generators[device]; }
  return generator ? std::optional(*generator) : std::nullopt;
}

void set_generator(int device, std::optional<at::Generator> generator) {
  auto other = generator ? std::make_shared<at::Generator>(*generator) : nullptr;
  Lock lock(g_mutex);
  g_generators[device].swap(other);
}
