// A simulated GPU. Tensors are stored in host memory and every operation runs immediately, but devices, streams, events
// and autograd's device threads go through PyTorch's accelerator interface, so the synchronization calls are real.
//
// A race detector records which stream reads or writes each memory block, and uses vector clocks to track the order
// that events, stream waits and host synchronization establish. Conflicting accesses without such an order are a race,
// even if the result was correct. Reusing memory that another stream may still access is a hazard.
//
// graphs.h adds the capture and replay of graphs.
//
// Not simulated: speed, concurrent kernels, cuDNN and NCCL.

// These headers replace torch/extension.h, which would also compile the unused C++ frontend.
#include <ATen/ATen.h>
#include <torch/csrc/Exceptions.h>
#include <torch/csrc/utils/pybind.h>
#include <torch/library.h>

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <ATen/autocast_mode.h>
#include <ATen/detail/PrivateUse1HooksInterface.h>
#include <ATen/native/Resize.h>
#include <c10/core/CPUAllocator.h>
#include <c10/core/Event.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>
#include <c10/util/irange.h>

#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <atomic>
#include <chrono>
#include <map>
#include <mutex>
#include <set>
#include <sstream>

namespace {
constexpr auto KEY = c10::DispatchKey::PrivateUse1;
constexpr auto TYPE = c10::DeviceType::PrivateUse1;
constexpr int64_t STREAMS = 1'000'000;  // stream key = device index * STREAMS + stream ID
int g_devices = 2;

// ---------------------------------------------------------------- race detection
using Clock = std::map<int64_t, uint64_t>;  // vector clock: stream key -> number of completed operations

struct Access { uint64_t number; std::string operation; };

struct Block {
  int device;
  int64_t stream;  // the allocating stream, which will also reuse the memory
  size_t size;
  std::string tag;
  std::map<int64_t, Access> writes{}, reads{};  // each stream's latest access
  std::set<int64_t> recorded{};                 // streams passed to record_stream; reuse waits for them too
  int file = -1;                                // file descriptor through which other processes map the block
  bool opened = false;                          // whether another process owns the block
  uint64_t capture = 0;                         // the capture that allocated the block from its pool, if any
  int graphs = 0;                               // the number of graphs that use the block
  bool is_freed = false;                        // whether only graphs still use the block
  c10::Storage shadow{};                        // the contents that captured kernels see, until a kernel really runs
};

struct Freed { std::string tag; std::map<int64_t, Access> uses; };

// An asynchronous copy to pinned memory. Its bytes appear only after the host has synchronized with it.
struct Late { int64_t stream; uint64_t number; char* to; std::string bytes; };

// Hold this briefly, and never while copying or freeing a tensor, which can acquire the GIL.
std::recursive_mutex g_mutex;
using Lock = std::lock_guard<std::recursive_mutex>;
bool g_watching = true;
Clock g_host;  // operations that any host thread has synchronized with
std::map<int64_t, Clock> g_streams;
std::map<void*, Block> g_blocks;
std::map<int64_t, std::vector<Freed>> g_freed;
std::vector<Late> g_late;
std::map<std::string, uint64_t> g_races, g_hazards, g_waits;
std::map<int, size_t> g_allocated, g_most;
size_t g_never_closed = 0;  // bytes that other processes mapped and did not release before exiting

// Every later operation follows those in g_host, so the other clocks omit them. Otherwise each clock would list all
// streams that the process has ever created, and operations would get slower with every run.
uint64_t completed(const Clock& clock, int64_t stream) {
  auto found = clock.find(stream);
  return found == clock.end() ? 0 : found->second;
}

bool follows(const Clock& clock, int64_t stream, uint64_t number) {
  return number <= std::max(completed(clock, stream), completed(g_host, stream));
}

void join(Clock& into, const Clock& from) {
  for (auto& [stream, number] : from) if (!follows(into, stream, number)) into[stream] = number;
}

Clock& clock_of(int64_t stream) {  // the caller holds the lock
  auto& clock = g_streams[stream];
  std::erase_if(clock, [=](auto& done) { return done.first != stream && done.second <= completed(g_host, done.first); });
  return clock;
}

int64_t key_of(const c10::Stream& s) { return int64_t(s.device_index()) * STREAMS + s.id(); }

std::string name_of(int64_t stream) {
  std::ostringstream name;
  name << (stream % STREAMS ? "a stream of " : "the default stream of ") << stream / STREAMS;
  return name.str();
}

void host_knows(const Clock& done) {  // the caller holds the lock
  join(g_host, done);
  std::erase_if(g_late, [](const Late& late) {
    bool done = g_host[late.stream] >= late.number;
    if (done) std::memcpy(late.to, late.bytes.data(), late.bytes.size());
    return done;
  });
}

// Unlike mutable_data(), this keeps copy-on-write storage shared, as the inputs of CUDA kernels do.
void* address(const at::Tensor& t) { return const_cast<void*>(t.storage().data()); }

void unshare(const at::Tensor& t) { if (t.has_storage()) t.storage().mutable_data(); }  // call before a write

Block* block_of(const at::Tensor& t) {
  if (!t.defined() || !t.has_storage()) return nullptr;
  auto found = g_blocks.find(address(t));
  return found == g_blocks.end() ? nullptr : &found->second;
}

std::string tag_of(const std::string& tag) { return tag.empty() ? "temporary" : tag; }

// Record an operation on a stream and report its races. If `waits` is set, the host blocks until it completes.
uint64_t launch(const c10::Stream& stream, const std::string& operation, const std::vector<at::Tensor>& reads,
                const std::vector<at::Tensor>& writes, bool waits) {
  Lock lock(g_mutex);
  auto me = key_of(stream);
  auto& clock = clock_of(me);
  auto now = ++clock[me];
  if (g_watching) {
    auto look = [&](const at::Tensor& t, bool write) {
      auto* block = block_of(t);
      if (!block) return;
      auto against = [&](const std::map<int64_t, Access>& others, const char* how) {
        for (auto& [other, access] : others)
          if (other != me && !follows(clock, other, access.number))
            g_races[tag_of(block->tag) + " | " + how + " | " + access.operation + " on " + name_of(other) + ", " +
                    operation + " on " + name_of(me)]++;
      };
      against(block->writes, write ? "written and written" : "written and read");
      if (write) against(block->reads, "read and written");
    };
    for (auto& t : reads) look(t, false);
    for (auto& t : writes) look(t, true);
  }
  for (auto& t : reads) if (auto* block = block_of(t)) block->reads[me] = {now, operation}, block->shadow = {};
  for (auto& t : writes) if (auto* block = block_of(t)) block->writes[me] = {now, operation}, block->shadow = {};
  if (waits) {
    host_knows(clock);
    if (g_watching) g_waits[operation + " on " + name_of(me)]++;
  }
  return now;
}

#include "graphs.h"

// ---------------------------------------------------------------- devices, streams, events
thread_local int t_device = 0;
thread_local std::map<int, c10::StreamId> t_current;
std::atomic<int64_t> g_next_stream{1};

struct Event {
  Clock clock;
  std::chrono::steady_clock::time_point at;
  bool asked = false;
  uint64_t capture = 0;  // the capture during which it was recorded, if any
};

struct Guard final : c10::impl::DeviceGuardImplInterface {
  static c10::DeviceIndex index(c10::Device d) { return d.index() < 0 ? t_device : d.index(); }
  static c10::Stream stream(c10::Device d, c10::StreamId id) { return c10::Stream(c10::Stream::UNSAFE, {TYPE, index(d)}, id); }

  c10::DeviceType type() const override { return TYPE; }
  c10::Device getDevice() const override { return {TYPE, c10::DeviceIndex(t_device)}; }
  void setDevice(c10::Device d) const override {
    TORCH_CHECK(d.index() < g_devices, "invalid device ordinal");
    uncheckedSetDevice(d);
  }
  void uncheckedSetDevice(c10::Device d) const noexcept override { if (d.index() >= 0) t_device = d.index(); }
  c10::Device exchangeDevice(c10::Device d) const override {
    auto before = getDevice();
    setDevice(d);
    return before;
  }
  c10::DeviceIndex deviceCount() const noexcept override { return g_devices; }

  c10::Stream getStream(c10::Device d) const override {
    auto current = t_current.find(index(d));
    return stream(d, current == t_current.end() ? 0 : current->second);
  }
  c10::Stream getDefaultStream(c10::Device d) const override { return stream(d, 0); }
  c10::Stream getNewStream(c10::Device d, int) const override { return stream(d, g_next_stream++); }
  c10::Stream getStreamFromGlobalPool(c10::Device d, bool) const override { return getNewStream(d, 0); }
  c10::Stream exchangeStream(c10::Stream s) const override {
    auto before = getStream(s.device());
    t_current[s.device_index()] = s.id();
    return before;
  }

  void record(void** event, const c10::Stream& s, const c10::DeviceIndex, const c10::EventFlag) const override {
    if (!*event) *event = new Event;
    Lock lock(g_mutex);
    auto* capture = capture_on(s);
    *static_cast<Event*>(*event) = {clock_of(key_of(s)), std::chrono::steady_clock::now(), false, capture ? capture->id : 0};
  }
  void block(void* event, const c10::Stream& s) const override {
    Lock lock(g_mutex);
    if (!event || wait_in_capture(s, static_cast<Event*>(event)->capture)) return;
    join(g_streams[key_of(s)], static_cast<Event*>(event)->clock);
  }
  bool queryEvent(void* event) const override {  // the first query of a pending event returns false
    if (!event) return true;
    forbid_in_capture("querying an event");
    Lock lock(g_mutex);
    auto& [clock, at, asked, capture] = *static_cast<Event*>(event);
    bool known = std::all_of(clock.begin(), clock.end(), [](auto& done) { return g_host[done.first] >= done.second; });
    if (asked) host_knows(clock);
    return std::exchange(asked, true) || known;
  }
  void synchronizeEvent(void* event) const override {
    Lock lock(g_mutex);
    if (!event) return;
    forbid_in_capture("synchronizing with an event");
    host_knows(static_cast<Event*>(event)->clock);
    if (g_watching) g_waits["an event"]++;
  }
  void destroyEvent(void* event, const c10::DeviceIndex) const noexcept override { delete static_cast<Event*>(event); }
  double elapsedTime(void* first, void* last, const c10::DeviceIndex) const override {
    auto between = static_cast<Event*>(last)->at - static_cast<Event*>(first)->at;
    return std::chrono::duration<double, std::milli>(between).count();
  }
  bool queryStream(const c10::Stream&) const override { return true; }
  bool isStreamCapturing(const c10::Stream& s) const override { return capture_on(s); }
  void synchronizeStream(const c10::Stream& s) const override {
    forbid_in_capture("synchronizing with a stream", capture_on(s));
    Lock lock(g_mutex);
    host_knows(g_streams[key_of(s)]);
    if (g_watching) g_waits["all of " + name_of(key_of(s))]++;
  }
  void synchronizeDevice(const c10::DeviceIndex d) const override {
    forbid_in_capture("synchronizing with a device");
    Lock lock(g_mutex);
    for (auto& [stream, clock] : g_streams) if (stream / STREAMS == d) host_knows(clock);
    if (g_watching) g_waits["all of device " + std::to_string(int(d))]++;
  }
  void recordDataPtrOnStream(const c10::DataPtr& pointer, const c10::Stream& s) const override {
    Lock lock(g_mutex);
    auto found = g_blocks.find(pointer.get());
    if (found != g_blocks.end()) found->second.recorded.insert(key_of(s));
  }
};
const Guard guard;

// ---------------------------------------------------------------- memory
const size_t PAGE = sysconf(_SC_PAGESIZE);

// A block occupies whole pages, plus one trailing page that counts the processes that have mapped it.
size_t pages(size_t size) { return (std::max<size_t>(size, 1) + PAGE - 1) / PAGE * PAGE; }
std::atomic<int64_t>& openers(void* base, size_t size) {
  return *reinterpret_cast<std::atomic<int64_t>*>(static_cast<char*>(base) + pages(size));
}

// Mapping pages for every tensor would take longer than most operations, so the pages of freed blocks are kept.
constexpr size_t MAX_SPARE_BYTES = 256 << 20;
std::map<size_t, std::vector<void*>> g_spare;  // by the number of mapped bytes
size_t g_spare_bytes = 0;

void* map_zeros(size_t size) {  // the caller holds the lock
  auto all = pages(size) + PAGE;
  auto& spare = g_spare[all];
  if (spare.empty()) return mmap(nullptr, all, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  void* base = spare.back();
  spare.pop_back();
  g_spare_bytes -= all;
  return std::memset(base, 0, size);
}

void unmap(void* base, const Block& block) {  // the caller holds the lock
  auto all = pages(block.size) + PAGE;
  if (block.opened || block.file >= 0 || g_spare_bytes + all > MAX_SPARE_BYTES) munmap(base, all);
  else {
    g_spare[all].push_back(base);
    g_spare_bytes += all;
  }
}

void free_block(void* base) {  // the caller holds the lock
  auto block = std::move(g_blocks.extract(base).mapped());
  if (block.opened) openers(base, block.size)--;
  else {
    g_allocated[block.device] -= block.size;
    if (block.file >= 0) {
      if (openers(base, block.size) > 0) g_never_closed += block.size;
      close(block.file);
    }
  }
  unmap(base, block);
}

void release(void* base) {
  if (!base) return;
  Lock lock(g_mutex);
  auto& block = g_blocks.at(base);
  if (!block.opened && !block.capture) {  // eager allocations never reuse the memory of a graph's pool
    Freed freed{tag_of(block.tag), {}};
    for (auto* uses : {&block.reads, &block.writes})
      for (auto& [stream, access] : *uses)
        if (stream != block.stream && !block.recorded.count(stream) && access.number > freed.uses[stream].number)
          freed.uses[stream] = access;
    if (g_watching && !freed.uses.empty()) g_freed[block.stream].push_back(freed);
  }
  block.is_freed = true;
  block.shadow = {};
  if (!block.graphs) free_block(base);
}

struct Allocator final : c10::Allocator {
  c10::DataPtr allocate(size_t size) override {
    c10::Device device{TYPE, c10::DeviceIndex(t_device)};
    auto me = key_of(guard.getStream(device));
    Lock lock(g_mutex);
    void* base = map_zeros(size);
    if (base == MAP_FAILED) throw std::bad_alloc();
    g_blocks[base] = Block{t_device, me, size, ""};
    if (auto* capture = capture_on(guard.getStream(device))) g_blocks[base].capture = capture->id;
    else {
      auto& clock = clock_of(me);
      for (auto& freed : g_freed[me])  // the allocating stream may reuse freed memory immediately
        for (auto& [other, access] : freed.uses)
          if (!follows(clock, other, access.number))
            g_hazards[freed.tag + " | last used by " + access.operation + " on " + name_of(other) +
                      ", its memory used anew on " + name_of(me)]++;
      g_freed[me].clear();
    }
    g_allocated[t_device] += size;
    g_most[t_device] = std::max(g_most[t_device], g_allocated[t_device]);
    return {base, base, &release, device};
  }
  c10::DeleterFnPtr raw_deleter() const override { return &release; }
  void copy_data(void* to, const void* from, std::size_t size) const override {
    std::memcpy(to, from, size);
    Lock lock(g_mutex);
    g_blocks.at(to).capture = 0;  // a copy on write holds real values, which a capture must not replace with NaN
  }
};
Allocator g_allocator;

// Return a handle like CUDA IPC's: other processes can map the memory while its owner is alive.
std::tuple<int, int, size_t> share(const at::Tensor& t) {
  Lock lock(g_mutex);
  auto* block = block_of(t);
  TORCH_CHECK(block && !block->opened, "only the process that has allocated memory can share it");
  void* base = t.storage().mutable_data();
  auto all = pages(block->size) + PAGE;
  if (block->file < 0) {
    block->file = memfd_create("pretend-gpu", MFD_CLOEXEC);
    TORCH_CHECK(block->file >= 0 && write(block->file, base, all) == ssize_t(all), "cannot share memory");
    mmap(base, all, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_FIXED, block->file, 0);  // keeps contents and address
  }
  return {getpid(), block->file, block->size};
}

at::Tensor open_shared(int process, int file, size_t size, int device) {
  auto path = "/proc/" + std::to_string(process) + "/fd/" + std::to_string(file);
  int opened = open(path.c_str(), O_RDWR | O_CLOEXEC);
  TORCH_CHECK(opened >= 0, "the process that has allocated this memory is gone");
  void* base = mmap(nullptr, pages(size) + PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, opened, 0);
  close(opened);
  {
    Lock lock(g_mutex);
    g_blocks[base] = Block{device, device * STREAMS, size, "shared"};
    g_blocks[base].opened = true;
    openers(base, size)++;
  }
  c10::Storage storage(c10::Storage::use_byte_size_t(), size,
                       c10::DataPtr(base, base, &release, {TYPE, c10::DeviceIndex(device)}), &g_allocator, false);
  auto t = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), c10::DispatchKeySet(KEY), caffe2::TypeMeta::Make<uint8_t>());
  t.unsafeGetTensorImpl()->set_sizes_contiguous({int64_t(size)});
  return t;
}

std::set<void*> g_pinned;
struct Pinned final : c10::Allocator {  // pinned host memory, the target of asynchronous copies
  static void free_it(void* base) {
    {
      Lock lock(g_mutex);
      g_pinned.erase(base);
      std::erase_if(g_late, [=](const Late& late) { return late.to == base; });
    }
    std::free(base);
  }
  c10::DataPtr allocate(size_t size) override {
    void* base = std::aligned_alloc(64, (size + 64) / 64 * 64);
    Lock lock(g_mutex);
    g_pinned.insert(base);
    return {base, base, &free_it, c10::Device(c10::kCPU)};
  }
  c10::DeleterFnPtr raw_deleter() const override { return &free_it; }
  void copy_data(void* to, const void* from, std::size_t size) const override { std::memcpy(to, from, size); }
};
Pinned g_pinning;
bool is_pinned(const at::Tensor& t) {
  Lock lock(g_mutex);
  return t.has_storage() && g_pinned.count(address(t));
}

// ---------------------------------------------------------------- operators: CPU kernels on the same memory
// Return a CPU tensor that aliases the same memory, or its shadow during a capture.
at::Tensor on_cpu(const at::Tensor& t) {
  if (!t.defined() || t.device().type() != TYPE) return t;
  return capture_on(guard.getStream(t.device())) ? shadow_of(t) : alias_of(t);
}

struct OnDevice {
  int before;
  explicit OnDevice(int device) : before(t_device) { if (device >= 0) t_device = device; }
  ~OnDevice() { t_device = before; }
};

at::Tensor moved(const at::Tensor& cpu, int device) {
  OnDevice here(device);
  auto strides = cpu.is_non_overlapping_and_dense()
      ? cpu.strides().vec() : at::empty(cpu.sizes(), cpu.options().device(at::kMeta)).strides().vec();
  at::Tensor copy = at::detail::empty_strided_generic(cpu.sizes(), strides, &g_allocator, c10::DispatchKeySet(KEY), cpu.scalar_type());
  on_cpu(copy).copy_(cpu);
  return copy;
}

at::Tensor view_of(const at::Tensor& base, const at::Tensor& like) {
  auto view = at::detail::make_tensor<c10::TensorImpl>(c10::TensorImpl::VIEW, c10::Storage(base.storage()), base.key_set(), like.dtype());
  view.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  return view;
}

const std::set<std::string> INDEXED{"aten::index", "aten::index_put_", "aten::_index_put_impl_", "aten::_unsafe_index"};

template <typename F> void each_tensor(const c10::IValue& value, F&& f) {
  if (value.isTensor()) { if (value.toTensor().defined()) f(value.toTensor()); }
  else if (value.isTensorList()) { for (const at::Tensor& t : value.toTensorVector()) if (t.defined()) f(t); }
  else if (value.isOptionalTensorList())
    for (const std::optional<at::Tensor>& t : value.toOptionalTensorVector()) if (t && t->defined()) f(*t);
}

template <typename F> void change_tensors(c10::IValue& value, F&& f) {
  if (value.isTensor()) value = f(value.toTensor());
  else if (value.isTensorList()) {
    c10::List<at::Tensor> all;
    for (const at::Tensor& t : value.toTensorVector()) all.push_back(f(t));
    value = all;
  } else if (value.isOptionalTensorList()) {
    c10::List<std::optional<at::Tensor>> all;
    for (const std::optional<at::Tensor>& t : value.toOptionalTensorVector())
      all.push_back(t ? std::optional<at::Tensor>(f(*t)) : std::nullopt);
    value = all;
  }
}

// Run an operator's CPU kernel. Random numbers come from `generator`, unless the call has its own and `replaces` is false.
void run_on_cpu(const c10::OperatorHandle& operation, torch::jit::Stack* stack, const std::optional<at::Generator>& generator,
                bool replaces = false) {
  const auto& schema = operation.schema();
  auto* arguments = stack->data() + stack->size() - schema.arguments().size();
  if (generator && schema.name() == "aten::native_dropout" && (arguments[2].isNone() || arguments[2].toBool())) {
    auto x = arguments[0].toTensor();  // As the CPU kernel, which takes no generator.
    auto keep = 1 - arguments[1].toDouble();
    auto mask = at::empty_like(x, at::kBool, at::MemoryFormat::Contiguous).bernoulli_(keep, generator);
    torch::jit::drop(*stack, 3);
    torch::jit::push(*stack, x.mul(mask).mul_(keep == 0 ? 0 : 1 / keep), mask);
    return;
  }
  if (auto index = generator ? schema.argumentIndexWithName("generator") : std::nullopt)
    if (replaces || arguments[*index].isNone()) arguments[*index] = *generator;
  operation.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
}

bool is_out(const c10::Argument& parameter) {
  return parameter.kwarg_only() && parameter.alias_info() && parameter.alias_info()->isWrite();
}

// A fused optimizer declares its gradients as outputs, but writes them only to unscale them (fused_adam_utils.cuh).
bool is_only_read(const c10::FunctionSchema& schema, const c10::Argument& parameter, const torch::jit::Stack& stack) {
  auto scale = schema.argumentIndexWithName("grad_scale");
  return parameter.name() == "grads" && scale && stack[stack.size() - schema.arguments().size() + *scale].isNone();
}

// Raise if the operator's CUDA kernel would synchronize with the host.
void check_capturable(const c10::OperatorHandle& operation, c10::ArrayRef<c10::IValue> arguments, Capture* capture) {
  const auto& name = operation.schema().name();
  if (operation.hasTag(at::Tag::data_dependent_output)) forbid_in_capture(name + " reads a value on the host", capture);
  bool is_dynamic = operation.hasTag(at::Tag::dynamic_output_shape);
  if (name == "aten::repeat_interleave") is_dynamic = arguments.back().isNone();  // output_size
  if (INDEXED.count(name)) {
    int indices = 0, masks = 0;
    each_tensor(arguments[1], [&](const at::Tensor& t) {
      if (t.is_cpu() && t.dim() > 0) forbid_in_capture(name + " copies indices from the host", capture);
      indices++;
      masks += t.scalar_type() == at::kBool || t.scalar_type() == at::kByte;
    });
    bool is_masked_fill = name.ends_with("_") && indices == 1 && arguments[2].toTensor().numel() == 1 && !arguments[3].toBool();
    is_dynamic = masks && !is_masked_fill;
  }
  if (is_dynamic) forbid_in_capture(name + " needs a shape that depends on data", capture);
}

// Return arguments that no later change affects: fixed addresses for device tensors, and copies of host scalars.
torch::jit::Stack freeze(c10::ArrayRef<c10::IValue> arguments) {
  auto frozen = arguments.vec();
  for (auto& value : frozen) {
    if (value.isDevice()) value = c10::Device(c10::kCPU);
    change_tensors(value, [](const at::Tensor& t) {
      if (!t.defined() || !t.is_cpu()) return alias_of(t);
      auto copy = alias_of(t).clone();
      if (t.unsafeGetTensorImpl()->is_wrapped_number()) copy.unsafeGetTensorImpl()->set_wrapped_number(true);
      return copy;
    });
  }
  return frozen;
}

// Return a function that repeats an operator. `targets` has the destination of each out= argument and then of each
// result, or an undefined tensor for a result that aliases an argument.
Repeat repeat_operator(c10::OperatorHandle operation, torch::jit::Stack arguments, std::optional<at::Generator> generator, Tensors targets) {
  return [=](const Tensors&, const Tensors&) {
    auto stack = arguments;
    Tensors results;
    for (auto i : c10::irange(stack.size()))
      if (is_out(operation.schema().arguments()[i]))
        change_tensors(stack[i], [&](const at::Tensor& t) {
          return t.defined() ? results.emplace_back(at::empty_strided(t.sizes(), t.strides(), t.options())) : t;
        });
    run_on_cpu(operation, &stack, generator);
    for (auto& value : stack) each_tensor(value, [&](const at::Tensor& t) { results.push_back(t); });
    TORCH_CHECK(results.size() == targets.size(), operation.schema().name(), " has other results than during capture");
    for (auto i : c10::irange(targets.size())) if (targets[i].defined()) targets[i].copy_(results[i]);
  };
}

void compute(const c10::OperatorHandle& operation, c10::DispatchKeySet, torch::jit::Stack* stack) {
  const auto& schema = operation.schema();
  const auto& parameters = schema.arguments();
  auto given = parameters.size(), begin = stack->size() - given;

  // All tensors must be on one device, except for scalars and index tensors.
  std::optional<c10::Device> device;
  auto same = [&](const at::Tensor& t) {
    TORCH_CHECK(!device || *device == t.device(), "Expected all tensors to be on the same device, but found at least two devices, ",
                *device, " and ", t.device(), "! (", schema.name(), ")");
  };
  for (auto i : c10::irange(given))
    each_tensor((*stack)[begin + i], [&](const at::Tensor& t) {
      if (t.device().type() == TYPE) { same(t); device = t.device(); }
    });
  TORCH_CHECK(device, schema.name(), ": no tensor on a device");
  for (auto i : c10::irange(given))
    each_tensor((*stack)[begin + i], [&](const at::Tensor& t) { if (t.dim() > 0 && !INDEXED.count(schema.name())) same(t); });

  // Batch normalization writes its running statistics, although its schema does not say so.
  for (auto i : c10::irange(given)) {
    auto* alias = parameters[i].alias_info();
    if ((alias && alias->isWrite()) || parameters[i].name().starts_with("running_")) each_tensor((*stack)[begin + i], unshare);
  }

  auto* capture = recording(guard.getStream(*device));
  torch::jit::Stack frozen;
  if (capture) {
    check_capturable(operation, torch::jit::last(*stack, given), capture);
    frozen = freeze(torch::jit::last(*stack, given));
  }

  std::vector<at::Tensor> ours, cpus, reads, writes;
  std::vector<std::pair<at::Tensor, at::Tensor>> outs;  // out= arguments, which the kernel may resize
  std::map<size_t, at::Tensor> original;
  for (auto i : c10::irange(given)) {
    auto& value = (*stack)[begin + i];
    auto* alias = parameters[i].alias_info();
    bool write = alias && alias->isWrite() && !is_only_read(schema, parameters[i], *stack);
    if (value.isTensor()) original[i] = value.toTensor();
    if (value.isDevice()) value = c10::Device(c10::kCPU);
    change_tensors(value, [&](const at::Tensor& t) -> at::Tensor {
      if (!t.defined() || t.device().type() != TYPE) return t;
      if (write) writes.push_back(t);
      if (is_out(parameters[i])) {
        outs.emplace_back(t, at::empty_strided(t.sizes(), t.strides(), t.options().device(at::kCPU)));
        return outs.back().second;
      }
      if (!write || (schema.name() != "aten::zero_" && schema.name() != "aten::fill_")) reads.push_back(t);
      ours.push_back(t);
      cpus.push_back(on_cpu(t));
      return cpus.back();
    });
  }
  bool is_random = operation.hasTag(at::Tag::nondeterministic_seeded);
  auto generator = is_random ? generator_of(device->index()) : std::nullopt;
  if (capture && is_random) run_on_cpu(operation, stack, at::detail::createCPUGenerator(), true);  // advances no generator
  else run_on_cpu(operation, stack, generator);

  // A result is an input tensor, a view of one, or a new tensor. Creating a view launches no kernel.
  bool launches = schema.returns().empty(), waits = false;
  for (auto& [to, from] : outs) {
    launches = true;
    if (to.sizes() == from.sizes()) { on_cpu(to).copy_(from); continue; }
    auto larger = moved(from, device->index());
    to.unsafeGetTensorImpl()->set_storage_keep_dtype(larger.storage());
    to.unsafeGetTensorImpl()->set_sizes_and_strides(larger.sizes(), larger.strides(), 0);
  }
  Tensors targets;
  if (capture) for (auto& [to, from] : outs) targets.push_back(alias_of(to));
  auto first = stack->size() - schema.returns().size();
  for (auto k : c10::irange(schema.returns().size())) {
    auto& value = (*stack)[first + k];
    auto* alias = schema.returns()[k].alias_info();
    if (!value.isTensor() && !value.isTensorList()) launches = waits = true;  // a scalar result blocks the host
    change_tensors(value, [&](const at::Tensor& t) -> at::Tensor {
      if (capture && t.defined()) targets.emplace_back();
      if (!t.defined() || t.device().type() != c10::kCPU) return t;
      if (alias && alias->isWrite())
        for (auto& [i, tensor] : original)
          if (parameters[i].alias_info() && *parameters[i].alias_info() == *alias) { launches = true; return tensor; }
      for (auto i : c10::irange(cpus.size()))
        if (t.has_storage() && address(t) && address(t) == address(cpus[i]))
          return view_of(ours[i], t);
      launches = true;
      writes.push_back(moved(t, device->index()));
      if (capture) targets.back() = alias_of(writes.back());
      return writes.back();
    });
  }
  if (!launches) return;
  if (!capture) launch(guard.getStream(*device), schema.name(), reads, writes, waits);
  else if (!operation.hasTag(at::Tag::inplace_view))
    record_kernel(*capture, schema.name(), reads, writes, repeat_operator(operation, frozen, generator, targets));
}

at::Tensor empty(c10::SymIntArrayRef size, std::optional<at::ScalarType> type, std::optional<at::Layout>,
                 std::optional<at::Device> device, std::optional<bool>, std::optional<at::MemoryFormat> format) {
  OnDevice here(device ? device->index() : -1);
  return at::detail::empty_generic(C10_AS_INTARRAYREF_SLOW(size), &g_allocator, c10::DispatchKeySet(KEY), c10::dtype_or_default(type), format);
}

at::Tensor empty_strided(c10::SymIntArrayRef size, c10::SymIntArrayRef stride, std::optional<at::ScalarType> type,
                         std::optional<at::Layout>, std::optional<at::Device> device, std::optional<bool>) {
  OnDevice here(device ? device->index() : -1);
  return at::detail::empty_strided_generic(C10_AS_INTARRAYREF_SLOW(size), C10_AS_INTARRAYREF_SLOW(stride), &g_allocator,
                                           c10::DispatchKeySet(KEY), c10::dtype_or_default(type));
}

void record_copy(Capture& capture, const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
  if (to.is_cpu()) forbid_in_capture("a copy to the host", &capture);
  if (from.is_cpu()) {
    TORCH_CHECK(is_pinned(from), "Cannot copy between CPU and CUDA tensors during CUDA graph capture unless the CPU tensor is pinned: ",
                "operation not permitted when stream is capturing");
    if (!non_blocking) forbid_in_capture("a blocking copy from the host", &capture);
  } else if (from.device() != to.device()) forbid_in_capture("a copy to another GPU", &capture);
  unshare(to);
  on_cpu(to).copy_(on_cpu(from));
  record_kernel(capture, from.is_cpu() ? "copy from the host" : "copy", {from}, {to},
                [](const Tensors& reads, const Tensors& writes) { writes[0].copy_(reads[0]); });
}

at::Tensor copy_from(const at::Tensor& from, const at::Tensor& to, bool non_blocking) {
  bool here = from.device().type() == TYPE, there = to.device().type() == TYPE;
  for (auto* t : {&from, &to})
    if (auto* capture = t->device().type() == TYPE ? recording(guard.getStream(t->device())) : nullptr) {
      record_copy(*capture, from, to, non_blocking);
      return to;
    }
  if (here && !there && non_blocking && is_pinned(to) && to.is_contiguous() && to.dtype() == from.dtype()) {
    auto stream = guard.getStream(from.device());
    auto numbers = on_cpu(from).contiguous();
    std::string bytes(static_cast<char*>(numbers.data_ptr()), numbers.nbytes());
    Late late{key_of(stream), launch(stream, "copy to pinned memory", {from}, {}, false), static_cast<char*>(to.data_ptr()), bytes};
    { Lock lock(g_mutex); g_late.push_back(late); }
    return to;
  }
  unshare(to);
  on_cpu(to).copy_(on_cpu(from));
  if (here && there && from.device() != to.device()) {  // as in CUDA: runs on the source stream, ordered with both
    auto source = guard.getStream(from.device()), target = guard.getStream(to.device());
    { Lock lock(g_mutex); auto before = g_streams[key_of(target)]; join(g_streams[key_of(source)], before); }
    launch(source, "copy to another device", {from}, {to}, false);
    { Lock lock(g_mutex); auto after = g_streams[key_of(source)]; join(g_streams[key_of(target)], after); }
  } else if (here && there) launch(guard.getStream(to.device()), "copy", {from}, {to}, false);
  else if (there) launch(guard.getStream(to.device()), "copy from the host", {}, {to}, !non_blocking);
  else launch(guard.getStream(from.device()), "copy to the host", {from}, {}, true);
  return to;
}

at::Tensor copy_from_and_resize(const at::Tensor& from, const at::Tensor& to) { return copy_from(from, to, false); }

void record_stream(at::Tensor& t, at::Stream s) { guard.recordDataPtrOnStream(t.storage().data_ptr(), s); }

const at::Tensor& resize(const at::Tensor& t, c10::SymIntArrayRef size, std::optional<at::MemoryFormat>) {
  auto sizes = C10_AS_INTARRAYREF_SLOW(size);
  if (c10::multiply_integers(sizes) * t.element_size() > t.storage().nbytes()) {
    OnDevice here(t.device().index());
    at::Tensor larger = at::detail::empty_generic(sizes, &g_allocator, c10::DispatchKeySet(KEY), t.scalar_type(), std::nullopt);
    t.unsafeGetTensorImpl()->set_storage_keep_dtype(larger.storage());
  }
  t.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
  return t;
}

at::Tensor& set_storage(at::Tensor& t, at::Storage storage, c10::SymInt offset, c10::SymIntArrayRef size, c10::SymIntArrayRef stride) {
  auto sizes = C10_AS_INTARRAYREF_SLOW(size), strides = C10_AS_INTARRAYREF_SLOW(stride);
  t.unsafeGetTensorImpl()->set_storage_keep_dtype(storage);
  if (strides.empty()) {
    t.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
    t.unsafeGetTensorImpl()->set_storage_offset(offset.expect_int());
  } else t.unsafeGetTensorImpl()->set_sizes_and_strides(sizes, strides, offset.expect_int());
  return t;
}

// Launch or record a function of CPU tensors that returns new tensors, and return those on the first input's device.
Tensors run_kernel(const std::string& operation, const Tensors& inputs, std::function<Tensors(const Tensors&)> kernel) {
  auto stream = guard.getStream(inputs[0].device());
  auto* capture = recording(stream);
  Tensors cpus;
  for (auto& t : inputs) cpus.push_back(on_cpu(t));
  auto results = kernel(cpus);
  for (auto& t : results) if (t.defined()) t = moved(t, stream.device_index());
  if (!capture) launch(stream, operation, inputs, results, false);
  else record_kernel(*capture, operation, inputs, results, [=](const Tensors& reads, const Tensors& writes) {
    auto values = kernel(reads);
    for (auto i : c10::irange(writes.size())) if (writes[i].defined()) writes[i].copy_(values[i]);
  });
  return results;
}

// Convolutions use the CPU kernels for every combination of options.
at::Tensor convolution(const at::Tensor& x, const at::Tensor& weight, const std::optional<at::Tensor>& bias,
                       c10::SymIntArrayRef stride, c10::SymIntArrayRef padding, c10::SymIntArrayRef dilation,
                       bool transposed, c10::SymIntArrayRef output_padding, c10::SymInt groups) {
  TORCH_CHECK(x.device() == weight.device(), "Expected all tensors to be on the same device, but found at least two devices, ",
              x.device(), " and ", weight.device(), "! (convolution)");
  auto kernel = [=, stride = stride.vec(), padding = padding.vec(), dilation = dilation.vec(),
                 output_padding = output_padding.vec()](const Tensors& in) -> Tensors {
    return {at::convolution_symint(in[0], in[1], in[2], stride, padding, dilation, transposed, output_padding, groups)};
  };
  return run_kernel("convolution", {x, weight, bias.value_or(at::Tensor())}, kernel)[0];
}

std::tuple<at::Tensor, at::Tensor, at::Tensor> convolution_backward(
    const at::Tensor& gradient, const at::Tensor& x, const at::Tensor& weight, c10::SymIntArrayRef stride,
    c10::SymIntArrayRef padding, c10::SymIntArrayRef dilation, bool transposed, c10::SymIntArrayRef output_padding,
    c10::SymInt groups, std::array<bool, 3> wanted) {
  auto kernel = [=, stride = stride.vec(), padding = padding.vec(), dilation = dilation.vec(),
                 output_padding = output_padding.vec()](const Tensors& in) -> Tensors {
    std::vector<c10::SymInt> bias{in[0].sym_size(1)};
    auto [dx, dw, db] = at::convolution_backward_symint(in[0], in[1], in[2],
        wanted[2] ? at::OptionalSymIntArrayRef(bias) : std::nullopt, stride, padding, dilation, transposed, output_padding, groups, wanted);
    return {dx, dw, db};
  };
  auto results = run_kernel("convolution_backward", {gradient, x, weight}, kernel);
  return {results[0], results[1], results[2]};
}

struct Hooks final : at::PrivateUse1HooksInterface {
  bool isBuilt() const override { return true; }
  bool isAvailable() const override { return true; }
  bool hasPrimaryContext(c10::DeviceIndex) const override { return true; }
  c10::DeviceIndex deviceCount() const override { return g_devices; }
  void setCurrentDevice(c10::DeviceIndex d) const override { t_device = d; }
  c10::DeviceIndex getCurrentDevice() const override { return t_device; }
  c10::DeviceIndex exchangeDevice(c10::DeviceIndex d) const override { return std::exchange(t_device, int(d)); }
  c10::DeviceIndex maybeExchangeDevice(c10::DeviceIndex d) const override { return exchangeDevice(d); }
  const at::Generator& getDefaultGenerator(c10::DeviceIndex) const override { return at::detail::getDefaultCPUGenerator(); }
  at::Generator getNewGenerator(c10::DeviceIndex) const override { return at::detail::createCPUGenerator(); }
  at::Device getDeviceFromPtr(void*) const override { return {TYPE, 0}; }
  c10::Allocator* getPinnedMemoryAllocator() const override { return &g_pinning; }
  bool isPinnedPtr(const void* data) const override {
    Lock lock(g_mutex);
    return g_pinned.count(const_cast<void*>(data));
  }
};
Hooks hooks;
}  // namespace

namespace { C10_REGISTER_GUARD_IMPL(PrivateUse1, Guard); }
REGISTER_ALLOCATOR(c10::DeviceType::PrivateUse1, &g_allocator);

TORCH_LIBRARY_IMPL(_, PrivateUse1, m) { m.fallback(torch::CppFunction::makeFromBoxedFunction<&compute>()); }
TORCH_LIBRARY_IMPL(aten, PrivateUse1, m) {
  m.impl("empty.memory_format", &empty);
  m.impl("empty_strided", &empty_strided);
  m.impl("_copy_from", &copy_from);
  m.impl("_copy_from_and_resize", &copy_from_and_resize);
  m.impl("record_stream", &record_stream);
  m.impl("resize_", &resize);
  m.impl("set_.source_Storage_storage_offset", &set_storage);
  m.impl("convolution_overrideable", &convolution);
  m.impl("convolution_backward_overrideable", &convolution_backward);
}

// As on CUDA, autocast runs matrix products in lower precision. Unlisted operators keep their input dtype.
using at::autocast::CastPolicy;
TORCH_LIBRARY_IMPL(_, AutocastPrivateUse1, m) { m.fallback(torch::CppFunction::makeFallthrough()); }
TORCH_LIBRARY_IMPL(aten, AutocastPrivateUse1, m) {
  KERNEL_PRIVATEUSEONE(linear, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(matmul, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(addmm, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(conv2d, lower_precision_fp)
  KERNEL_PRIVATEUSEONE(cross_entropy_loss, fp32)
}

PYBIND11_MODULE(TORCH_EXTENSION_NAME, m) {
  at::RegisterPrivateUse1HooksInterface(&hooks);
  auto locked = [](auto f) { Lock lock(g_mutex); return f(); };
  m.def("set_devices", [](int count) { g_devices = count; });
  m.def("device", [] { return t_device; });
  m.def("set_device", [](int device) { return std::exchange(t_device, device); });
  m.def("current", [](int device) { return guard.getStream({TYPE, c10::DeviceIndex(device)}).id(); });
  m.def("set_current", [](int device, int64_t id) {
    return guard.exchangeStream(Guard::stream({TYPE, c10::DeviceIndex(device)}, id)).id(); });
  m.def("synchronize", torch::wrap_pybind_function([](int device) { guard.synchronizeDevice(device); }));
  auto current = [](int device = -1) { return guard.getStream({TYPE, c10::DeviceIndex(device)}); };
  pybind11::class_<Graph>(m, "Graph")
      .def(pybind11::init<>())
      .def("begin", torch::wrap_pybind_function([=](Graph& graph) { return graph.begin(current()); }))
      .def("end", torch::wrap_pybind_function([=](Graph& graph) { graph.end(current()); }))
      .def("replay", torch::wrap_pybind_function_no_gil([=](Graph& graph, int device) { graph.replay(current(device)); }))
      .def("reset", &Graph::reset);
  m.def("capture_id", [=](int device) {
    return locked([&] { auto* capture = capture_on(current(device)); return capture ? capture->id : 0; }); });
  m.def("graph_counts", [] { return std::map<std::string, uint64_t>{{"captures", g_captures}, {"replays", g_replays}}; });
  m.def("set_generator", &set_generator);
  m.def("share", &share);
  m.def("open_shared", &open_shared);
  m.def("allocated", [=](int device) { return locked([&] { return g_allocated[device]; }); });
  m.def("most_allocated", [=](int device) { return locked([&] { return g_most[device]; }); });
  m.def("reset_most", [=](int device) { locked([&] { return g_most[device] = g_allocated[device]; }); });
  m.def("never_closed", [=] { return locked([] { return g_never_closed; }); });
  m.def("tag", [=](const at::Tensor& t, const std::string& tag) {
    locked([&] { if (auto* block = block_of(t)) block->tag = tag; return 0; }); });
  m.def("watch", [=](bool on) {
    locked([&] { g_watching = on; g_races.clear(); g_hazards.clear(); g_waits.clear(); g_freed.clear(); return 0; }); });
  m.def("found", [=] {
    return locked([] { return std::map<std::string, std::map<std::string, uint64_t>>{
        {"races", g_races}, {"hazards", g_hazards}, {"waits", g_waits}}; }); });
}
