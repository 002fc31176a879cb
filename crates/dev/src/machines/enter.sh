#!/bin/sh
# enter.sh HOSTS MEMORY COMMAND...: runs a command with a machine's host names and shared memory, so that killed servers
# leave no segments behind. `ip netns exec` has created a mount namespace for it.
set -eu
mount --no-mtab --bind "$1" /etc/hosts
mount --no-mtab --bind "$2" /dev/shm
shift 2
exec unshare --ipc "$@"
