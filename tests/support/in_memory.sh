#!/bin/sh
# Usage: sh in_memory.sh COMMAND... Run a command with its temporary files in memory, if there is room and TMPDIR is unset.
# The tests write and delete many small files, and on a virtual disk they wait milliseconds for each of them.
MIN_FREE_KB=8000000

has_room() {
  [ -w /dev/shm ] && [ "$(df -Pk /dev/shm | awk 'NR == 2 { print $4 }')" -gt $MIN_FREE_KB ]
}

# Some tests run programs that they have written.
allows_programs() {
  [ -r /proc/mounts ] && ! grep -q ' /dev/shm .*noexec' /proc/mounts
}

if [ -z "${TMPDIR-}" ] && has_room && allows_programs; then
  TMPDIR=$(mktemp -d /dev/shm/XXXXXX) || exit
  export TMPDIR
  trap 'rm -rf "$TMPDIR"' EXIT
  trap 'exit 1' HUP INT TERM
fi
"$@"
