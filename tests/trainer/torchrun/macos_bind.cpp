// macOS's rule for bind(), for use with LD_PRELOAD on Linux. With SO_REUSEADDR, listeners conflict only if their
// addresses are identical. A loopback listener can thus share a port with one on all addresses, and takes its clients.

#include <netinet/in.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <cerrno>
#include <cstdio>
#include <fstream>
#include <string>

static bool has_listener(const sockaddr* address) {
  auto v4 = reinterpret_cast<const sockaddr_in*>(address);
  auto v6 = reinterpret_cast<const sockaddr_in6*>(address)->sin6_addr.s6_addr32;
  bool is_v4 = address->sa_family == AF_INET;
  int port = ntohs(v4->sin_port);

  char row[128];  // The local address, no remote address, and the state LISTEN, as proc_net(5) lists them.
  if (is_v4) {
    sprintf(row, " %08X:%04X %08d:0000 0A", v4->sin_addr.s_addr, port, 0);
  } else {
    sprintf(row, " %08X%08X%08X%08X:%04X %032d:0000 0A", v6[0], v6[1], v6[2], v6[3], port, 0);
  }
  std::ifstream table(is_v4 ? "/proc/net/tcp" : "/proc/net/tcp6");
  for (std::string line; std::getline(table, line);) {
    if (line.find(row) != std::string::npos) return true;
  }
  return false;
}

extern "C" int bind(int socket, const sockaddr* address, socklen_t size) noexcept {
  int reuses = 0;
  socklen_t length = sizeof reuses;
  getsockopt(socket, SOL_SOCKET, SO_REUSEADDR, &reuses, &length);
  bool is_ip = address->sa_family == AF_INET || address->sa_family == AF_INET6;
  if (reuses && is_ip && reinterpret_cast<const sockaddr_in*>(address)->sin_port) {
    if (has_listener(address)) {
      errno = EADDRINUSE;
      return -1;
    }
    setsockopt(socket, SOL_SOCKET, SO_REUSEPORT, &reuses, length);
  }
  return syscall(SYS_bind, socket, address, size);
}
