// A disk that takes its time: every flush to it, of the process into which this is loaded, takes as long as the
// environment says, and does not end while a certain file is there.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdlib.h>
#include <unistd.h>

static void wait_for_disk(void)
{
    const char *us = getenv("SLOW_DISK_US");
    if (us)
        usleep((useconds_t) atol(us));
    const char *hangs = getenv("SLOW_DISK_HANGS_WHILE");
    while (hangs && access(hangs, F_OK) == 0)
        usleep(20000);
}

int fsync(int file)
{
    int (*real)(int) = (int (*)(int)) dlsym(RTLD_NEXT, "fsync");
    wait_for_disk();
    return real(file);
}

int fdatasync(int file)
{
    int (*real)(int) = (int (*)(int)) dlsym(RTLD_NEXT, "fdatasync");
    wait_for_disk();
    return real(file);
}
