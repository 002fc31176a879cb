// A preloaded library that delays syncs, and reads of PostgreSQL's relation files. Concurrent calls do not delay each
// other.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

enum { SLICE_US = 50000 };

// The file DISK_LATENCY_FILE, which latency.rs writes.
static const volatile struct {
    uint32_t sync_us, read_us;
} none, *latency = &none;

__attribute__((constructor)) static void map_latency(void)
{
    const char *path = getenv("DISK_LATENCY_FILE");
    int file = path ? open(path, O_RDONLY) : -1;
    if (file < 0)
        return;
    void *mapped = mmap(NULL, sizeof *latency, PROT_READ, MAP_SHARED, file, 0);
    if (mapped != MAP_FAILED)
        latency = mapped;
    close(file);
}

// Sleeps in slices, so that a lower latency also applies to calls in progress.
static void delay(const volatile uint32_t *us)
{
    for (int64_t slept = 0, left; (left = *us - slept) > 0; slept += SLICE_US) {
        struct timespec time = {.tv_nsec = (left < SLICE_US ? left : SLICE_US) * 1000};
        while (nanosleep(&time, &time)) {
        }
    }
}

static void delay_read(int file)
{
    if (!latency->read_us)
        return;
    char link[32], path[512] = "";
    snprintf(link, sizeof link, "/proc/self/fd/%d", file);
    if (readlink(link, path, sizeof path - 1) > 0 && strstr(path, "/base/"))
        delay(&latency->read_us);
}

int fsync(int file)
{
    delay(&latency->sync_us);
    return syscall(SYS_fsync, file);
}

int fdatasync(int file)
{
    delay(&latency->sync_us);
    return syscall(SYS_fdatasync, file);
}

ssize_t pread(int file, void *buffer, size_t size, off_t offset)
{
    delay_read(file);
    return pread64(file, buffer, size, offset);
}

ssize_t preadv(int file, const struct iovec *buffers, int count, off_t offset)
{
    delay_read(file);
    return preadv64(file, buffers, count, offset);
}
